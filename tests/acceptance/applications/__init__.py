"""The applications of the acceptance suite. ``../README.md`` says what each module defines."""

from acceptance.applications import clicks, devices, orders, payments, tickets

APPLICATIONS = {
    "orders": orders,
    "devices": devices,
    "payments": payments,
    "clicks": clicks,
    "tickets": tickets,
}

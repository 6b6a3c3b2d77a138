"""The MySQL and MariaDB sink, which uses XA transactions."""

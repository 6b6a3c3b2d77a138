"""References that no inspection can follow, for tests of observed edges."""

import ctypes

_KEPT_ALIVE = []


def hide(value):
    """Return a function that returns ``value``, but that has only its address."""
    _KEPT_ALIVE.append(value)
    address = id(value)
    return lambda: ctypes.cast(address, ctypes.py_object).value

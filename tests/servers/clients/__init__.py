"""Each module has a `Client(address)`, which holds one connection and never replaces it.

`write(number)` returns when the server has acknowledged the number. `read()` returns all stored numbers.
"""

TIMEOUT = 180

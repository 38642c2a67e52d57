"""Finishes half-closed connections while signals keep restarting the call. Prints the number of failed calls."""
import signal
import socket

signal.signal(signal.SIGALRM, lambda *_: None)
signal.siginterrupt(signal.SIGALRM, False)
listener = socket.create_server(("127.0.0.1", 0))
failures = 0
for number in range(450):
    with socket.create_connection(listener.getsockname()) as client, listener.accept()[0] as server:
        client.shutdown(socket.SHUT_WR)
        assert server.recv(1) == b""
        signal.setitimer(signal.ITIMER_REAL, (1 + number % 150) * 1e-6)
        try:
            server.shutdown(socket.SHUT_WR)
        except OSError:
            failures += 1
        signal.setitimer(signal.ITIMER_REAL, 0)
        assert client.recv(1) == b""
print(failures)

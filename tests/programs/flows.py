"""For evaluate.py: an echo server on TCP and UDP port 7000, and its clients. `attempt` returns how a new flow fares."""
import threading
def start(work, *arguments): threading.Thread(target=work, args=arguments).start()
def echo(stream):
    with stream:
        while data := stream.recv(65536): stream.sendall(data)
def serve(listener):
    while True: start(echo, listener.accept()[0])
def serve_datagrams(udp):
    while True: udp.sendto(*udp.recvfrom(65536))
start(serve, socket.create_server(("", 7000)))
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("", 7000))
start(serve_datagrams, udp)

TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
def connect(kind, host, port, timeout=20):
    flow = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind)
    flow.settimeout(timeout)
    flow.connect((host, port))
    assert flow.getpeername()[:2] == (host, port)
    return flow
def exchange(flow):
    sent, received = os.urandom(200_000 if flow.type == TCP else 3000), b""
    start(flow.sendall, sent)
    try:
        while len(received) < len(sent) and (data := flow.recv(65536)): received += data
    except OSError as error: raise OSError(f"{flow}: {error}")
    assert received == sent, flow
def attempt(*arguments):
    try:
        with connect(*arguments) as flow: return flow.send(b"x") and flow.recv(1) and "works"
    except OSError as error: return type(error).__name__

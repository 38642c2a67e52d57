# Workers that wait for commands in various system calls, and the ways in which they can change.
import ctypes, fcntl, os, resource, select, signal, socket, threading, time

libc = ctypes.CDLL(None)
PR_GET_DUMPABLE, PR_SET_DUMPABLE, PR_SET_NAME, PR_GET_TIMERSLACK = 3, 4, 15, 30
interruptions = 0


def work(channel, index):
    global interruptions
    # Without Python's handler, the read is restarted and the program never sees it return.
    libc.signal(signal.SIGUSR2, libc.sigignore)
    epoll, room = select.epoll(), ctypes.create_string_buffer(1000)
    epoll.register(channel, select.EPOLLIN)
    readable = (ctypes.c_int * 2)(channel.fileno(), select.POLLIN)
    waits = [lambda: 0, lambda: libc.epoll_wait(epoll.fileno(), room, 1, -1), lambda: libc.poll(readable, 1, 10**6)]
    while True:
        interruptions += waits[index % 3]() < 0
        channel.send(repr(eval(channel.recv(1000))).encode())


def start(index):
    ours, theirs = socket.socketpair()
    return os.fork() or work(theirs, index), ours


def ask(index, expression):
    workers[index][1].send(expression.encode())
    return eval(workers[index][1].recv(1000))


def status(index):
    keys = 'Name', 'Threads', 'ShdPnd', 'SigIgn', 'SigCgt', 'Max core'
    return [line for name in ('status', 'limits') for line in open(f'/proc/{pids[index]}/{name}') if line.startswith(keys)]


def change_each():
    global before
    handled = status(0)
    os.kill(pids[0], signal.SIGUSR2)
    ask(1, 'libc.sigignore(signal.SIGHUP)')
    ask(2, 'libc.prctl(PR_SET_NAME, b"renamed")')
    ask(3, 'libc.prctl(PR_SET_DUMPABLE, 0)')
    ask(4, 'signal.alarm(1000)')
    ask(5, 'threading.Thread(target=time.sleep, args=[1000]).start()')
    os.kill(pids[6], signal.SIGRTMIN)
    resource.prlimit(pids[7], resource.RLIMIT_CORE, (0, 0))
    os.setpriority(os.PRIO_PROCESS, pids[8], 19)
    os.kill(pids[9], signal.SIGSTOP), os.waitpid(pids[9], os.WUNTRACED)
    os.kill(pids[-1], signal.SIGKILL), os.waitpid(pids.pop(), 0)
    while status(0) == handled: time.sleep(0.001)
    before = [status(index) for index in range(len(pids))]


def check():
    for index, expected in enumerate(before):
        assert status(index) == expected, (index, status(index), expected)
    os.kill(pids[9], signal.SIGCONT)
    assert ask(3, 'libc.prctl(PR_GET_DUMPABLE)') == 0
    assert ask(4, 'signal.alarm(0)') > 0
    assert os.getpriority(os.PRIO_PROCESS, pids[8]) == 19
    assert ask(10, 'libc.prctl(PR_GET_TIMERSLACK)') == 12345
    assert abs(ask(11, 'signal.getitimer(signal.ITIMER_REAL)[0] + time.monotonic()') - alarm_at) < 1
    assert 'lock:' in ask(12, 'open(f"/proc/self/fdinfo/{locked}").read()')
    assert not any(ask(index, 'interruptions') for index in range(len(pids)))


signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN])
locked = os.open('/dev/shm/locked', os.O_CREAT | os.O_RDWR)
workers = [start(index) for index in range(16)]
pids = [pid for pid, _ in workers]
alarm_at = ask(11, 'signal.alarm(1000) + time.monotonic() + 1000')
ask(12, 'fcntl.lockf(locked, fcntl.LOCK_EX)')

"""Pseudo-terminals that a job creates."""

import fcntl
import os
import pty
import signal
import struct
import termios
import time
import tty

from frame import attempt, fork, pause_for_ever, sleeps, stat, state, until


@state
def idle_terminal():
    master, slave = pty.openpty()
    name = os.ttyname(slave)
    yield
    os.write(master, b"line\n")
    print(os.read(slave, 100), os.ttyname(slave) == name, os.read(master, 100))


@state
def raw_terminal():
    master, slave = pty.openpty()
    tty.setraw(slave)
    os.write(master, b"in")
    os.write(slave, b"out")
    yield
    print(os.read(slave, 100), os.read(master, 100), termios.tcgetattr(slave)[3])


@state
def half_a_line():
    master, slave = pty.openpty()
    os.write(master, b"half")
    yield
    os.write(master, b" and half\n")
    print(os.read(slave, 100))


@state
def window_size():
    master, slave = pty.openpty()
    fcntl.ioctl(master, termios.TIOCSWINSZ, struct.pack("HHHH", 33, 77, 5, 6))
    yield
    print(struct.unpack("HHHH", fcntl.ioctl(slave, termios.TIOCGWINSZ, bytes(8))))


@state
def shell_on_a_terminal():
    child, master = pty.fork()
    if child == 0:
        os.execvpe("sh", ["sh"], {"PS1": "$ ", "PATH": os.environ["PATH"]})

    def read_until(end):
        seen = b""
        while not seen.endswith(end):
            seen += os.read(master, 1000)
        return seen
    read_until(b"$ ")
    os.write(master, b"sleep 1000\n")
    read_until(b"sleep 1000\r\n")
    until(lambda: os.tcgetpgrp(master) != child)
    yield
    os.write(master, b"\x03")
    read_until(b"$ ")
    os.write(master, b"echo $((6 * 7))\n")
    print(read_until(b"$ "))


@state
def terminal_whose_shell_ended():
    child, master = pty.fork()
    if child == 0:
        os.write(1, b"last words")
        os._exit(3)
    os.waitpid(child, 0)
    yield
    print(os.read(master, 100), attempt(os.read, master, 100))


@state
def terminal_whose_master_closed():
    master, slave = pty.openpty()
    os.close(master)
    yield
    print(os.read(slave, 100), attempt(os.write, slave, b"x"))


@state
def unopened_terminal():
    master = os.open("/dev/ptmx", os.O_RDWR | os.O_NOCTTY)
    yield
    fcntl.ioctl(master, 0x40045431, struct.pack("i", 0))
    number = struct.unpack("i", fcntl.ioctl(master, 0x80045430, bytes(4)))[0]
    slave = os.open(f"/dev/pts/{number}", os.O_RDWR | os.O_NOCTTY)
    os.write(slave, b"x")
    print(os.read(master, 10))


@state
def read_of_a_terminal_that_waits():
    from frame import Waits
    master, slave = pty.openpty()
    waits = Waits(os.read, slave, 100)
    yield
    os.write(master, b"there\n")
    print(waits.end())


@state
def stopped_output():
    master, slave = pty.openpty()
    termios.tcflow(slave, termios.TCOOFF)
    yield
    termios.tcflow(slave, termios.TCOON)
    os.write(slave, b"x")
    print(os.read(master, 10))


@state
def packet_mode():
    master, slave = pty.openpty()
    fcntl.ioctl(master, termios.TIOCPKT, struct.pack("i", 1))
    os.write(slave, b"data")
    yield
    print(os.read(master, 100))

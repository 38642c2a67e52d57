"""Sessions, process groups, and orphans."""

import os
import signal
import subprocess
import time

from frame import attempt, fork, libc, pause_for_ever, stat, state, until


def told(function):
    """Forks a child that runs `function`, which reports PIDs through a pipe. Returns the child and those PIDs."""
    read, write = os.pipe()

    def child():
        os.close(read)
        function(lambda *numbers: os.write(write, " ".join(map(str, numbers)).encode()))

    child = fork(child)
    numbers = [int(number) for number in os.read(read, 100).split()]
    os.close(read)
    os.close(write)
    return child, numbers


def place(process, known):
    """Returns the parent, process group and session of a process, as names from `known`."""
    names = {number: name for name, number in known.items()} | {1: "init"}
    return [names.get(int(number), "unknown") for number in stat(process)[1:4]]


def become_subreaper(on=1):
    libc.prctl(36, on, 0, 0, 0)


@state
def daemon():
    # As daemon(3), with the second fork.
    def child(tell):
        os.setsid()
        leader = os.getpid()
        def grandchild():
            tell(leader, os.getpid())
            pause_for_ever()
        fork(grandchild)
    child, (leader, daemon) = told(child)
    os.waitpid(child, 0)
    until(lambda: stat(daemon)[1] == "1")
    look = lambda: print(place(daemon, {"leader": leader, "daemon": daemon}))
    look()
    yield
    look()
    os.kill(daemon, signal.SIGKILL)


@state
def background_of_a_shell_that_ended():
    # The orphan is neither in init's session nor a session leader.
    numbers = subprocess.run(["sh", "-c", "nohup sleep 1000 > /dev/null 2>&1 & echo $$ $!"], capture_output=True, text=True).stdout
    shell, sleeper = map(int, numbers.split())
    look = lambda: print(place(sleeper, {"me": os.getpid(), "shell": shell, "my session": os.getsid(0), "my group": os.getpgrp()}))
    until(lambda: stat(sleeper)[1] == "1")
    look()
    yield
    look()
    os.kill(sleeper, signal.SIGKILL)


@state
def orphan_under_a_subreaper():
    become_subreaper()

    def child(tell):
        os.setsid()
        leader = os.getpid()
        def grandchild():
            tell(leader, os.getpid())
            pause_for_ever()
        fork(grandchild)

    # The grandchild is neither in its parent's session nor a session leader.
    child, (leader, orphan) = told(child)
    os.waitpid(child, 0)
    until(lambda: int(stat(orphan)[1]) == os.getpid())
    look = lambda: print(place(orphan, {"me": os.getpid(), "leader": leader, "orphan": orphan}))
    look()
    yield
    look()


@state
def parent_that_left_its_session():
    # The child was forked before its parent called setsid.
    def parent(tell):
        child = fork(pause_for_ever)
        os.setsid()
        tell(os.getpid(), child)
        pause_for_ever()
    _, (parent, child) = told(parent)
    known = {"parent": parent, "child": child, "my session": os.getsid(0), "my group": os.getpgrp()}
    look = lambda: print(place(parent, known), place(child, known))
    look()
    yield
    look()


@state
def nested_sessions_of_others():
    # Three generations, each of which leaves the session in which it forked its child.
    def first(tell):
        def second():
            def third():
                tell(os.getppid(), os.getpid())
                pause_for_ever()
            fork(third)
            time.sleep(0.05)
            os.setsid()
            pause_for_ever()
        fork(second)
        time.sleep(0.1)
        os.setsid()
        pause_for_ever()
    first, (second, third) = told(first)
    until(lambda: int(stat(first)[3]) == first)
    known = {"first": first, "second": second, "third": third, "my session": os.getsid(0), "my group": os.getpgrp()}
    look = lambda: [print(place(process, known)) for process in (first, second, third)]
    look()
    yield
    look()


@state
def session_whose_leader_ended():
    def child(tell):
        os.setsid()
        children = [fork(pause_for_ever) for _ in range(3)]
        os.setpgid(children[1], children[1])
        os.setpgid(children[2], children[1])
        tell(os.getpid(), *children)
    child, (leader, *children) = told(child)
    os.waitpid(child, 0)
    until(lambda: stat(children[0])[1] == "1")
    known = {"leader": leader} | {f"child {number}": child for number, child in enumerate(children)}
    look = lambda: [print(place(process, known)) for process in children]
    look()
    yield
    look()
    os.killpg(children[1], signal.SIGKILL)
    # They were reparented to init, which reaps them.
    print(until(lambda: not os.path.exists(f"/proc/{children[2]}")), os.path.exists(f"/proc/{children[0]}"))


@state
def group_whose_leader_ended():
    leader = fork(pause_for_ever)
    os.setpgid(leader, leader)
    member = fork(pause_for_ever)
    os.setpgid(member, leader)
    os.kill(leader, signal.SIGKILL)
    os.waitpid(leader, 0)
    yield
    print(os.getpgid(member) == leader)
    os.killpg(leader, signal.SIGTERM)
    print(os.waitpid(member, 0)[1])


@state
def group_of_a_zombie_leader():
    leader = fork(pause_for_ever)
    os.setpgid(leader, leader)
    member = fork(pause_for_ever)
    os.setpgid(member, leader)
    os.kill(leader, signal.SIGKILL)
    until(lambda: stat(leader)[0] == "Z")
    yield
    print(os.getpgid(member) == leader, os.waitpid(leader, 0)[1])


@state
def leader_of_a_session():
    def leader():
        os.setsid()
        pause_for_ever()
    leader = fork(leader)
    until(lambda: os.getsid(leader) == leader)
    yield
    print(os.getsid(leader) == leader, os.getpgid(leader) == leader, attempt(os.setpgid, leader, leader))


@state
def pipeline():
    shell = subprocess.Popen(["sh", "-c", "cat | sort | tr a-z A-Z"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
    shell.stdin.write(b"b\na\n")
    shell.stdin.flush()
    time.sleep(0.05)
    yield
    print(shell.communicate(b"c\n")[0])


@state
def supervisor():
    # Like a service manager, the shell restarts its child when it exits.
    program = "n=0; while [ $n -lt 2 ]; do sleep 1000; echo ended $?; n=$((n+1)); done"
    shell = subprocess.Popen(["sh", "-c", program], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    children = lambda: open(f"/proc/{shell.pid}/task/{shell.pid}/children").read().split()
    until(children)
    yield
    for _ in range(2):
        until(children)
        os.kill(int(children()[0]), signal.SIGKILL)
        print(shell.stdout.readline())


def leader_with_an_orphan(then=pause_for_ever):
    """Forks a session leader whose grandchild loses its parent; returns the leader and the orphan."""
    def leader(tell):
        os.setsid()
        middle, (orphan,) = told(lambda tell: tell(fork(pause_for_ever)))
        os.waitpid(middle, 0)
        tell(orphan)
        then()
    leader, (orphan,) = told(leader)
    return leader, orphan


def look_at(**processes):
    known = processes | {"me": os.getpid(), "my session": os.getsid(0)}
    for name, process in processes.items():
        print(name, stat(process)[0] == "Z", place(process, known))


def in_a_child(steps, prepare):
    """Runs a state in a child."""
    (read, go), (done, write) = os.pipe(), os.pipe()

    def child():
        prepare()
        for _ in steps:
            print(end="", flush=True)
            os.write(write, b"x")
            os.read(read, 1)

    child = fork(child)
    os.close(write)
    os.read(done, 1)
    yield
    os.write(go, b"x")
    os.waitpid(child, 0)


@state
def orphans_whose_leaders_are_their_siblings():
    become_subreaper()
    (first, one), (second, other) = leader_with_an_orphan(), leader_with_an_orphan()
    yield
    look_at(first=first, one=one, second=second, other=other)


@state
def orphan_that_is_older_than_its_leader():
    become_subreaper()
    set_last_pid = lambda number: open("/proc/sys/kernel/ns_last_pid", "w").write(str(number))
    set_last_pid(500)

    def leader(tell):
        os.setsid()
        set_last_pid(100)
        middle, (orphan,) = told(lambda tell: tell(fork(pause_for_ever)))
        os.waitpid(middle, 0)
        tell(orphan)
        pause_for_ever()

    leader, (orphan,) = told(leader)
    yield
    look_at(leader=leader, orphan=orphan)


@state
def orphans_of_several_sessions_under_a_leader():
    def steps():
        become_subreaper()
        living, one = leader_with_an_orphan()
        reaped, other = leader_with_an_orphan(lambda: None)
        os.waitpid(reaped, 0)
        yield
        look_at(living=living, one=one, other=other)
        print(os.getsid(other) == reaped)

    yield from in_a_child(steps(), os.setsid)


@state
def session_of_a_zombie():
    leader, orphan = leader_with_an_orphan(lambda: os._exit(3))
    until(lambda: stat(leader)[0] == "Z")
    yield
    look_at(leader=leader, orphan=orphan)
    print(attempt(lambda: os.waitpid(leader, 0)[1]))


@state
def zombie_in_the_session_that_its_parent_left():
    def parent(tell):
        child = fork(lambda: None)
        until(lambda: stat(child)[0] == "Z")
        os.setsid()
        tell(child)
        pause_for_ever()
    parent, (child,) = told(parent)
    yield
    look_at(parent=parent, child=child)


def orphan_that_lost_its_leader_to_init():
    # The leader is reparented to init once this process is no longer a subreaper. The orphan keeps its parent.
    become_subreaper()

    def middle(tell):
        tell(*leader_with_an_orphan())
        pause_for_ever()

    middle, (leader, orphan) = told(middle)
    become_subreaper(0)
    os.kill(middle, signal.SIGKILL)
    os.waitpid(middle, 0)
    yield
    look_at(leader=leader, orphan=orphan)


@state
def orphan_whose_leader_has_another_reaper():
    yield from in_a_child(orphan_that_lost_its_leader_to_init(), os.setsid)


@state
def orphan_whose_session_is_out_of_reach():
    yield from in_a_child(orphan_that_lost_its_leader_to_init(), lambda: None)

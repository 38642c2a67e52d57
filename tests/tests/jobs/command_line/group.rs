//! Members of the group `migd` may run the read-only commands, and nothing else.

use std::process::Command;

use tests::fixture::{binary, text};

/// Runs a daemon as the package configures it, in namespaces with their own /run and /etc/group.
const SCRIPT: &str = r#"
    mount -t tmpfs tmpfs /run
    # The checkout may be closed to other users.
    touch /run/migd-binary
    mount --bind "$binary" /run/migd-binary
    (grep -v ^migd: /etc/group; echo migd:x:54321:) > /run/group
    mount --bind /run/group /etc/group
    ip link set lo up
    ip link add eth0 type veth peer name eth1
    ip address add 192.0.2.7/24 dev eth0
    ip link set eth0 up
    cd /run
    migd=/run/migd-binary
    $migd daemon --name a --create --secured --listen 192.0.2.7 --state /run/state --control /run/migd/control.sock 2> log &
    until $migd run -d --name job -e TOKEN=secret -- sh -c 'echo ready; exec sleep 999' 2>/dev/null; do kill -0 $!; sleep 0.05; done
    until $migd logs job | grep -q ready; do sleep 0.05; done

    member="setpriv --reuid 54320 --regid 54320 --groups 54321"
    refused() {
        reason=$1; shift
        if said=$("$@" 2>&1) || ! echo "$said" | grep -q "$reason"; then echo "not refused: $*: $said"; exit 1; fi
    }
    for line in ps status nodes 'inspect --json job' 'inspect -s job' 'logs -t job' 'volume ls' 'addr check' 'cluster nat' \
        history events; do
        $member $migd $line
    done
    setpriv --reuid 54320 --regid 54321 --clear-groups $migd ps
    for line in 'exec job env' 'attach job' 'stop job' 'start job' 'restart job' 'upgrade job' 'update --restart=no job' \
        'run true' 'kill job' 'rm job' 'move job a' 'move --dry-run job a' 'drain a' 'undrain a' 'pcap -w - job' \
        'checkpoint job -o /run/file' 'port-forward job :80' 'cluster backup -' 'cluster token' 'cluster token ls' \
        'cluster nat off' 'cluster expel a' 'volume create v' 'volume prune' 'addr check --repair' 'addr reserve r'; do
        refused 'requires root' $member $migd $line
    done
    refused 'Permission denied' $member ls /run/state
    refused 'Permission denied' $member cat /run/migd/daemon.lock

    # Other clients than the command line can't send signals in a stream, or through a query to the shim.
    $member /usr/bin/python3 -c "$client"
    $migd ps job | grep running

    # A job is refused, whatever its group.
    refused 'a job may not' $migd run -- sh -c "umount /run/migd; exec $member $migd ps"

    # The daemon doesn't rely on the modes of the files.
    outsider="setpriv --reuid 54320 --regid 54320 --clear-groups"
    refused 'group migd' $outsider $migd ps
    chmod a+x /run/migd
    chmod a+w /run/migd/control.sock
    refused 'only root and the group migd' $outsider $migd ps
    $migd kill -9 job
"#;

const CLIENT: &str = r#"
import json, socket, struct
def exchange(*messages):
    with socket.socket(socket.AF_UNIX) as stream:
        stream.connect("/run/migd/control.sock")
        bodies = [json.dumps(message).encode() for message in messages]
        stream.sendall(b"".join(struct.pack(">I", len(body)) + body for body in bodies))
        return stream.makefile("rb").read()
assert b'"ok"' in exchange({"logs": {"job": "job", "follow": True}}, {"signal": {"signal": 9}})
assert b"requires root" in exchange({"ask": {"job": "job", "question": {"kill": {"signal": 9}}}})
assert b"requires root" in exchange({"attach": {"job": "job", "from_offset": 0, "input": True}})
assert b"requires root" in exchange("hold")
"#;

#[test]
fn members_may_only_read() {
    let mut command = Command::new("timeout");
    command.args(["120", "unshare", "--net", "--mount-proc", "--pid", "--kill-child", "sh", "-ec", SCRIPT]);
    command.env("binary", binary()).env("client", CLIENT).env_remove("MIGD_SOCKET").env_remove("MIGD_NODE");
    let output = command.output().expect("unshare starts");
    let said = text(&output.stdout) + &text(&output.stderr);
    assert!(output.status.success() && said.contains("TOKEN") && !said.contains("secret"), "{said}");
}

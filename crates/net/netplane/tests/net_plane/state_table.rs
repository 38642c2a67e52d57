//! Every call on a TCP socket in every state (`programs/state_table.py`), on Linux and in a job.

use std::path::Path;
use std::process::Command;

use super::{Lab, outputs, program};

const READS: &[&str] = &[
    "read",
    "recv",
    "recv_nothing",
    "recv_peek",
    "recv_dontwait",
    "recv_waitall",
    "recv_peek_waitall",
    "recv_trunc",
    "recv_then_send",
    "recv_three_times",
];
const WRITES: &[&str] = &[
    "write",
    "send",
    "send_nothing",
    "send_nosignal",
    "send_dontwait",
    "send_more",
    "send_oob",
    "send_twice",
    "duplicate_and_close",
];

/// The states, the groups of calls, and the reason why they differ. An empty list matches everything.
type Difference = (&'static [&'static str], &'static [&'static [&'static str]], &'static str);

/// Intentional differences from Linux. docs/reference/limits.md describes them for users.
const DIFFERENCES: &[Difference] = &[
    (&[], &[&["sendto"]], "a Unix socket refuses an address; to trap it would cost each datagram of UDP as well"),
    (
        &["refused", "timed_out", "reset", "reset_data_unread"],
        &[READS, WRITES],
        "a Unix socket has ECONNRESET for readers and EPIPE for writers, and no other reason",
    ),
    (
        &["peer_closed", "written_after_peer_closed"],
        &[],
        "POLLERR at a Unix socket would take the end of the stream from readers; SO_ERROR has the error",
    ),
    (&["read_shut_then_data"], &[READS, &["fionread"]], "a Unix socket takes nothing more after SHUT_RD"),
    (&[], &[&["set_lowat"]], "poll(2) of a Unix socket doesn't know SO_RCVLOWAT"),
    (
        &["data_unread", "write_shut_data_unread"],
        &[&["recv_peek_waitall"]],
        "interrupted after a part has come, Linux shows that part; a call that migd holds says EINTR",
    ),
    (
        &[],
        &[&["recv_nothing"]],
        "interrupted while it waits for nothing, Linux says 0 for TCP and EINTR for Unix sockets",
    ),
    (&["connecting", "timed_out"], &[&["send_nothing"]], "a Unix socket has always room for nothing"),
    (
        &["timed_out"],
        &[&["connect_unspec", "bind", "get_mtu"]],
        "only the kernel's own time-out leaves ETIMEDOUT at a socket; SO_ERROR has the error",
    ),
    (
        &[
            "refused",
            "refused_and_told",
            "refused_while_waiting",
            "timed_out",
            "dissolved",
            "stopped_listening",
            "written_after_peer_closed",
        ],
        &[&["siocoutq", "siocoutqnsd"]],
        "on Linux these count sequence numbers that are left over from the connection",
    ),
    (
        &["stopped_listening", "refused_while_waiting", "dissolved"],
        &[&["listen", "connect", "connect_refused", "connect_twice", "bind", "set_v6only"]],
        "kernels differ about sockets that have listened or tried to connect",
    ),
];

fn is_expected(state: &str, call: &str) -> bool {
    let has = |names: &[&str], name: &str| names.is_empty() || names.contains(&name);
    let fits = |calls: &&[&[&str]]| calls.is_empty() || calls.iter().any(|calls| calls.contains(&call));
    DIFFERENCES.iter().any(|(states, calls, _)| has(states, state) && fits(calls))
}

/// Runs the table with these arguments on Linux and in a job concurrently, and compares the output.
fn compare(test: &str, words: &[&str], prepare: impl Fn(&mut Command)) {
    let lab = Lab::new(test);
    let script = program("state_table.py");
    let arguments = [&[script.as_str()], words].concat();
    let native = lab.command(&lab.client, Path::new("python3"), &arguments);
    let mut job = lab.job(&[&["python3"], &arguments[..]].concat());
    prepare(&mut job);
    let [native, job] = outputs([native, job]);
    assert_eq!(native.lines().count(), job.lines().count(), "as many lines");
    let differs = |(expected, found): &(&str, &str)| {
        let mut words = expected.split_whitespace();
        let (state, call) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        expected != found && !is_expected(state, call)
    };
    let differences: Vec<String> = native
        .lines()
        .zip(job.lines())
        .filter(differs)
        .map(|(expected, found)| format!("Linux  {expected}\na job  {found}\n"))
        .collect();
    assert!(differences.is_empty(), "{words:?}: {} calls differ\n{}", differences.len(), differences.concat());
}

#[test]
#[ignore = "slow: the whole table, of which the other tests take parts"]
fn calls_match_linux_in_each_state() {
    compare("table", &[], |_| {});
}

/// The bridge handles native sockets differently in a process with an epoll instance.
#[test]
#[ignore = "slow: all states"]
fn calls_match_linux_with_an_epoll_instance() {
    compare("epoll", &["epoll", "v4", "nonblocking"], |_| {});
}

#[test]
#[ignore = "slow: all states"]
fn calls_match_linux_after_a_migration() {
    compare("moved", &["nonblocking"], |job| {
        job.env("NETPLANE_SWAP", "1");
    });
}

#[test]
fn calls_match_linux_in_a_sample_of_states() {
    compare("sample-epoll", &["epoll", "v4", "nonblocking", "new", "listening", "connected", "refused"], |_| {});
    compare(
        "sample-moved",
        &["v6", "nonblocking", "bound", "connecting", "data_unread", "peer_shut", "reset"],
        |job| {
            job.env("NETPLANE_SWAP", "1");
        },
    );
}

use std::assert_matches;

use proptest::prelude::*;
use serde_json::json;
use sys::libc::{self, SECCOMP_RET_ALLOW as ALLOW, SECCOMP_RET_ERRNO, SECCOMP_RET_KILL_PROCESS};
use sys::process::seccomp::{ARCH_I386, ARCH_X86_64, Program, X32_BIT};

use super::*;

const EPERM: u32 = SECCOMP_RET_ERRNO | 1;
const ENOSYS: u32 = SECCOMP_RET_ERRNO | 38;

fn compile(profile: serde_json::Value) -> Result<Program, Error> {
    serde_json::from_value::<Profile>(profile)?.compile(|name| name == "CAP_CHOWN")
}

fn denying(rules: serde_json::Value) -> Result<Program, Error> {
    compile(json!({"defaultAction": "SCMP_ACT_ERRNO", "syscalls": rules}))
}

fn call(program: &Program, number: i64, first: u64) -> u32 {
    program.evaluate(ARCH_X86_64, number, [first, 0, 0, 0, 0, 0])
}

#[test]
fn the_builtin_profile_depends_on_capabilities() {
    let plain = Profile::builtin().compile(|_| false).unwrap();
    let admin = Profile::builtin().compile(|name| name == "CAP_SYS_ADMIN").unwrap();
    let new_user = libc::CLONE_NEWUSER as u64;
    for (number, first, expected) in [
        (libc::SYS_read, 0, [ALLOW, ALLOW]),
        (libc::SYS_keyctl, 0, [EPERM, EPERM]),
        (libc::SYS_unshare, new_user, [EPERM, ALLOW]),
        (libc::SYS_clone, new_user, [EPERM, ALLOW]),
        (libc::SYS_clone, libc::SIGCHLD as u64, [ALLOW, ALLOW]),
        (libc::SYS_clone3, 0, [ENOSYS, ALLOW]),
        (libc::SYS_socket, libc::AF_INET6 as u64, [ALLOW, ALLOW]),
        (libc::SYS_socket, libc::AF_VSOCK as u64, [EPERM, EPERM]),
        (libc::SYS_personality, 0x4_0000, [EPERM, EPERM]),
        (500, 0, [ENOSYS, ENOSYS]),
        (libc::SYS_read | i64::from(X32_BIT), 0, [ENOSYS, ENOSYS]),
    ] {
        assert_eq!([&plain, &admin].map(|program| call(program, number, first)), expected, "{number}");
    }
    assert_eq!(plain.evaluate(ARCH_I386, 3, [0; 6]), SECCOMP_RET_KILL_PROCESS);
    assert!(plain.instructions().len() < 256, "{}", plain.instructions().len());
}

#[test]
fn rules_combine_as_in_runc() {
    let equal = |index, value| json!({"index": index, "value": value, "op": "SCMP_CMP_EQ"});
    let program = denying(json!([
        {"names": ["read"], "action": "SCMP_ACT_ALLOW", "args": [equal(0, 1), equal(0, 2)], "includes": null},
        {"names": ["write"], "action": "SCMP_ACT_ALLOW", "args": [equal(0, 1), equal(1, 2)]},
        {"name": "open", "action": "SCMP_ACT_KILL_PROCESS", "args": [equal(0, 1)]},
        {"names": ["open", "chown32"], "action": "SCMP_ACT_ERRNO", "errnoRet": 38, "args": null},
        {"names": ["close"], "action": "SCMP_ACT_ALLOW", "includes": {"caps": ["CAP_CHOWN"], "minKernel": "4.8"}},
        {"names": ["stat"], "action": "SCMP_ACT_ALLOW", "excludes": {"caps": ["CAP_CHOWN"]}},
        {"names": ["fstat"], "action": "SCMP_ACT_ALLOW", "includes": {"arches": ["arm64"]}},
        {"names": ["lstat"], "action": "SCMP_ACT_ALLOW", "includes": {"minKernel": "99.0"}},
    ]))
    .unwrap();
    assert_eq!([0, 1, 2].map(|first| call(&program, libc::SYS_read, first)), [EPERM, ALLOW, ALLOW]);
    assert_eq!(program.evaluate(ARCH_X86_64, libc::SYS_write, [1, 2, 0, 0, 0, 0]), ALLOW);
    assert_eq!(
        [1, 2, 3, 4, 5, 6, 7].map(|it| call(&program, it, 1)),
        [EPERM, ENOSYS, ALLOW, EPERM, EPERM, EPERM, ENOSYS]
    );
}

#[test]
fn a_long_list_of_values_is_skipped_as_a_whole() {
    let rule = |value| json!({"names": ["ioctl"], "action": "SCMP_ACT_ALLOW", "args": [{"index": 0, "value": value, "op": "SCMP_CMP_EQ"}]});
    let rules = |count| (0..count).map(rule).chain([json!({"names": ["exit"], "action": "SCMP_ACT_ALLOW"})]).collect();
    let program = denying(rules(100)).unwrap();
    assert_eq!([99, 100].map(|first| call(&program, libc::SYS_ioctl, first)), [ALLOW, EPERM]);
    assert_eq!(call(&program, libc::SYS_exit, 100), ALLOW);
    assert_matches!(denying(rules(700)), Err(Error::FilterTooLarge(_)));
}

#[test]
fn an_invalid_profile_is_explained() {
    let sixth = json!([{"index": 6, "value": 0, "op": "SCMP_CMP_EQ"}]);
    for (result, expected) in [
        (compile(json!({})), "missing field `defaultAction`"),
        (compile(json!({"defaultAction": "SCMP_ACT_NOTIFY"})), "unknown variant `SCMP_ACT_NOTIFY`"),
        (denying(json!([{"action": "SCMP_ACT_ALLOW"}])), "rule 1 has no names"),
        (denying(json!([{"name": "read", "action": "SCMP_ACT_ALLOW", "args": sixth}])), "index is above 5"),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert_matches!(Profile::read("/dev/zero".as_ref()), Err(Error::Read(_)));
}

proptest! {
    #[test]
    fn comparisons_cover_all_64_bits(halves in prop::array::uniform6(prop::sample::select(vec![0, 1, 2, 0xffff_ffff_u64]))) {
        let [argument, value, two] = [0, 2, 4].map(|at| halves[at] << 32 | halves[at + 1]);
        for (op, holds) in [
            ("EQ", argument == value),
            ("NE", argument != value),
            ("LT", argument < value),
            ("LE", argument <= value),
            ("GT", argument > value),
            ("GE", argument >= value),
            ("MASKED_EQ", argument & value == two & value),
        ] {
            let first = json!({"index": 0, "value": value, "valueTwo": two, "op": format!("SCMP_CMP_{op}")});
            let args = json!([first, {"index": 1, "value": 0, "op": "SCMP_CMP_EQ"}]);
            let program = denying(json!([{"names": ["read"], "action": "SCMP_ACT_ALLOW", "args": args}])).unwrap();
            prop_assert_eq!(call(&program, libc::SYS_read, argument), if holds { ALLOW } else { EPERM }, "{}", op);
        }
    }
}

//! Compiles a profile to classic BPF.
//!
//! The filter tests ranges of system call numbers in ascending order. That keeps it short, which matters because a
//! migration installs it for each process in the pause. The kernel skips it for calls that it always allows.

use std::collections::BTreeMap;
use std::mem::offset_of;

use sys::libc::{self, seccomp_data};
use sys::process::seccomp::{ARCH_X86_64, Instruction, Program, X32_BIT};
use syscalls::Sysno;

use crate::profile::{Action, Comparison, Conditions, Error, Operator, Profile, Rule};

const ARGUMENTS: u8 = 6;
/// The kernel caps an error number at this.
const ERRNO_MAX: u16 = 4095;

/// The rules of one system call. The results are `SECCOMP_RET_*` values.
#[derive(Default)]
struct Call {
    /// The first unconditional rule, which overrides the others.
    always: Option<u32>,
    /// The first of these whose comparisons all hold applies.
    conditional: Vec<(Vec<Comparison>, u32)>,
}

impl Profile {
    /// Compiles the profile for a process whose bounding set has the capabilities for which `has_capability` holds,
    /// such as `CAP_CHOWN`. Names of calls that x86-64 lacks are ignored.
    ///
    /// # Errors
    /// If a rule is invalid, or the filter too large.
    pub fn compile(&self, has_capability: impl Fn(&str) -> bool) -> Result<Program, Error> {
        let default = result(self.default_action, self.default_errno_ret);
        let (calls, last_named) = self.calls(default, &has_capability)?;
        let block = |number| match calls.get(&number) {
            Some(Call { always: Some(result), .. }) => vec![Instruction::finish(*result)],
            call => {
                let rules =
                    call.iter().flat_map(|call| &call.conditional).flat_map(|(args, result)| rule(args, *result));
                rules.chain([Instruction::finish(default)]).collect()
            }
        };
        let kill = Instruction::finish(libc::SECCOMP_RET_KILL_PROCESS);
        let mut code = vec![
            Instruction::load(offset_of!(seccomp_data, arch)),
            Instruction::if_equal(ARCH_X86_64, 1, 0),
            kill,
            Instruction::load(offset_of!(seccomp_data, nr)),
        ];
        let blocks = Vec::from_iter((0..=last_named).map(|number| (number, block(number))));
        for range in blocks.chunk_by(|one, other| one.1 == other.1) {
            let (last, block) = &range[range.len() - 1];
            match u8::try_from(block.len()) {
                Ok(length) => code.push(Instruction::if_greater(*last, length, 0)),
                Err(_) => code.extend([Instruction::if_greater(*last, 0, 1), Instruction::skip(block.len() as u32)]),
            }
            code.extend(block);
        }
        // A program must be able to tell that a call is newer than the profile, so that it uses an older one.
        let missing = Instruction::finish(result(Action::Errno, u16::try_from(libc::ENOSYS).ok()));
        let is_permissive = matches!(self.default_action, Action::Allow | Action::Log | Action::Trace);
        let newer = if is_permissive { Instruction::finish(default) } else { missing };
        code.extend([Instruction::if_greater(X32_BIT - 1, 0, 1), missing, newer]);
        match code.len() {
            length if length > libc::BPF_MAXINSNS as usize => Err(Error::FilterTooLarge(length)),
            _ => Ok(code.into()),
        }
    }

    /// The rules that apply, by system call number, and the highest number in the profile.
    fn calls(&self, default: u32, has_capability: &dyn Fn(&str) -> bool) -> Result<(BTreeMap<u32, Call>, u32), Error> {
        let (mut calls, mut last_named, mut comparisons) = (BTreeMap::<u32, Call>::new(), 0, 0);
        for (index, rule) in self.syscalls.iter().enumerate() {
            let applies = check(rule).and_then(|()| applies(rule, has_capability));
            let applies = applies.map_err(|problem| Error::Rule(index + 1, problem))?;
            let result = result(rule.action, rule.errno_ret);
            // As in runc, several comparisons of one argument make all comparisons alternatives.
            let is_repeated = |it: &Comparison| rule.args.iter().filter(|other| other.index == it.index).count() > 1;
            let size = if rule.args.iter().any(is_repeated) { 1 } else { ARGUMENTS.into() };
            for call in rule.names.iter().chain(&rule.name).filter_map(|name| name.parse::<Sysno>().ok()) {
                let number = call.id().unsigned_abs();
                last_named = number.max(last_named);
                if !applies || result == default {
                    continue;
                }
                comparisons += rule.args.len();
                if comparisons > libc::BPF_MAXINSNS as usize {
                    return Err(Error::FilterTooLarge(comparisons * 4));
                }
                let call = calls.entry(number).or_default();
                call.always = call.always.or(rule.args.is_empty().then_some(result));
                call.conditional.extend(rule.args.chunks(size).map(|args| (args.to_vec(), result)));
            }
        }
        Ok((calls, last_named))
    }
}

fn check(rule: &Rule) -> Result<(), &'static str> {
    if rule.names.is_empty() && rule.name.is_none() {
        return Err("has no names");
    }
    match rule.args.iter().any(|comparison| comparison.index >= ARGUMENTS) {
        true => Err("compares an argument whose index is above 5"),
        false => Ok(()),
    }
}

fn applies(
    Rule { includes, excludes, .. }: &Rule,
    has_capability: &dyn Fn(&str) -> bool,
) -> Result<bool, &'static str> {
    let is_native = |conditions: &Conditions| conditions.arches.iter().any(|arch| arch == "amd64");
    let has_kernel = |conditions: &Conditions| conditions.min_kernel.as_deref().map(is_kernel_at_least).transpose();
    let is_included = includes.caps.iter().all(|name| has_capability(name))
        && (includes.arches.is_empty() || is_native(includes))
        && has_kernel(includes)?.unwrap_or(true);
    let is_excluded = excludes.caps.iter().any(|name| has_capability(name))
        || is_native(excludes)
        || has_kernel(excludes)? == Some(true);
    Ok(is_included && !is_excluded)
}

fn is_kernel_at_least(wanted: &str) -> Result<bool, &'static str> {
    let version = |text: &str| {
        let mut numbers = text.split(|it: char| !it.is_ascii_digit()).map(str::parse::<u32>);
        numbers.next()?.ok().zip(numbers.next()?.ok())
    };
    let wanted = version(wanted).ok_or("has a minKernel that is no version such as 4.8")?;
    Ok(version(&rustix::system::uname().release().to_string_lossy()) >= Some(wanted))
}

fn result(action: Action, errno: Option<u16>) -> u32 {
    let errno = errno.map_or(libc::EPERM.unsigned_abs(), |errno| errno.min(ERRNO_MAX).into());
    match action {
        Action::Allow => libc::SECCOMP_RET_ALLOW,
        Action::Log => libc::SECCOMP_RET_LOG,
        Action::Errno => libc::SECCOMP_RET_ERRNO | errno,
        Action::Trace => libc::SECCOMP_RET_TRACE | errno,
        Action::Trap => libc::SECCOMP_RET_TRAP,
        Action::KillThread => libc::SECCOMP_RET_KILL_THREAD,
        Action::KillProcess => libc::SECCOMP_RET_KILL_PROCESS,
    }
}

/// Returns `result` if all comparisons hold, and otherwise continues after its last instruction.
fn rule(comparisons: &[Comparison], result: u32) -> Vec<Instruction> {
    comparisons.iter().rev().fold(vec![Instruction::finish(result)], |rest, comparison| {
        let length = u8::try_from(rest.len()).expect("six comparisons have 36 instructions");
        [compare(comparison, length), rest].concat()
    })
}

/// Skips `fail` further instructions unless the comparison of the 64-bit argument holds.
fn compare(&Comparison { index, value, value_two, op }: &Comparison, fail: u8) -> Vec<Instruction> {
    let offset = offset_of!(seccomp_data, args) + usize::from(index) * 8;
    let (load_low, load_high) = (Instruction::load(offset), Instruction::load(offset + 4));
    let halves = |value: u64| ((value >> 32) as u32, value as u32);
    let greater = |value, yes: u8, no: u8| {
        let (high, low) = halves(value);
        let (above, below) = (Instruction::if_greater(high, yes + 3, 0), Instruction::if_equal(high, 0, no + 2));
        vec![load_high, above, below, load_low, Instruction::if_greater(low, yes, no)]
    };
    let equal = |mask, value, yes: u8, no: u8| {
        let ((high_mask, low_mask), (high, low)) = (halves(mask), halves(value & mask));
        let high = [load_high, Instruction::and(high_mask), Instruction::if_equal(high, 0, no + 3)];
        [high, [load_low, Instruction::and(low_mask), Instruction::if_equal(low, yes, no)]].concat()
    };
    match (op, value.checked_sub(1)) {
        (Operator::Equal, _) => equal(u64::MAX, value, 0, fail),
        (Operator::NotEqual, _) => equal(u64::MAX, value, fail, 0),
        (Operator::MaskedEqual, _) => equal(value, value_two, 0, fail),
        (Operator::Greater, _) => greater(value, 0, fail),
        (Operator::AtMost, _) => greater(value, fail, 0),
        (Operator::AtLeast, Some(below)) => greater(below, 0, fail),
        (Operator::Less, Some(below)) => greater(below, fail, 0),
        (Operator::AtLeast, None) => Vec::new(),
        (Operator::Less, None) => vec![Instruction::skip(fail.into())],
    }
}

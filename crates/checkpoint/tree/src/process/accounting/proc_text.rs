//! Adds a task's accounts to the text of its files in `/proc`, and hides what the kernel would hide from the reader.

use std::ops::RangeInclusive;

use checkpoint_model::image::accounts::{Account, IoCounters, ResourceUsage};
use sys::proc::Counters;

// The fields of proc_pid_stat(5), by their numbers there.
const STATE: usize = 3;
/// The minor faults, major faults, user time and system time.
const OWN_COUNTERS: [usize; 4] = [10, 12, 14, 15];
const CHILDREN_COUNTERS: [usize; 4] = [11, 13, 16, 17];
const START_TIME: usize = 22;
/// The addresses that only a process which may trace the task can see, and the values that others get.
const PROTECTED: [(RangeInclusive<usize>, u64); 4] = [(26..=27, 1), (28..=30, 0), (35..=35, 0), (45..=52, 0)];
/// The ID of an unmapped user or group.
const OVERFLOW_ID: u64 = 65534;

/// `own` is the account of the task, and `children` the usage of its process's children.
pub(super) fn stat(real: &[u8], own: Account, children: ResourceUsage, may_trace: bool) -> Option<Vec<u8>> {
    // The name may contain anything, even parentheses.
    let (head, rest) = real.split_at(real.iter().rposition(|byte| *byte == b')')? + 1);
    let mut fields = vec![String::new(); STATE];
    fields.extend(str::from_utf8(rest).ok()?.split_ascii_whitespace().map(str::to_owned));
    *fields.get_mut(START_TIME)? = own.start_ticks.to_string();
    for (usage, numbers) in [(own.usage, OWN_COUNTERS), (children, CHILDREN_COUNTERS)] {
        let Counters { minor_faults, major_faults, user_ticks, system_ticks } = usage.counters();
        for (number, added) in numbers.into_iter().zip([minor_faults, major_faults, user_ticks, system_ticks]) {
            fields[number] = fields[number].parse::<u64>().ok()?.saturating_add(added).to_string();
        }
    }
    for (numbers, value) in PROTECTED.into_iter().filter(|_| !may_trace) {
        fields.get_mut(numbers)?.fill(value.to_string());
    }
    Some([head, b" ", fields[STATE..].join(" ").as_bytes(), b"\n"].concat())
}

/// `maps` are the reader's `uid_map` and `gid_map`, if it has a user namespace of its own.
pub(super) fn status(real: &[u8], thread: ResourceUsage, maps: Option<&[String; 2]>) -> Vec<u8> {
    change_lines(real, |label, value| match (label, maps) {
        (b"voluntary_ctxt_switches", _) => value.saturating_add(thread.voluntary_switches),
        (b"nonvoluntary_ctxt_switches", _) => value.saturating_add(thread.involuntary_switches),
        (b"VmHWM", _) => value.max(thread.peak_resident_kb),
        (b"Uid", Some([users, _])) => map_id(users, value),
        (b"Gid" | b"Groups", Some([_, groups])) => map_id(groups, value),
        _ => value,
    })
}

pub(super) fn io(real: &[u8], carried: IoCounters) -> Vec<u8> {
    let mut carried = carried.into_iter();
    change_lines(real, |_, value| value.saturating_add(carried.next().unwrap_or(0)))
}

pub(super) fn schedstat(real: &[u8], thread: ResourceUsage) -> Option<Vec<u8>> {
    let (cpu_ns, rest) = str::from_utf8(real).ok()?.split_once(' ')?;
    Some(format!("{} {rest}", cpu_ns.parse::<u64>().ok()?.saturating_add(thread.cpu_ns)).into_bytes())
}

/// Replaces the decimal numbers in lines of the form `label: values`.
fn change_lines(real: &[u8], mut change: impl FnMut(&[u8], u64) -> u64) -> Vec<u8> {
    let mut text = Vec::with_capacity(real.len() + 64);
    for line in real.split_inclusive(|byte| *byte == b'\n') {
        let (label, values) = line.split_at(line.iter().position(|byte| *byte == b':').unwrap_or(line.len()));
        text.extend(label);
        for part in values.chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit()) {
            let number = str::from_utf8(part).ok().and_then(|digits| digits.parse().ok());
            match number.map(|number| change(label, number)).filter(|changed| Some(*changed) != number) {
                Some(changed) => text.extend(changed.to_string().bytes()),
                None => text.extend(part),
            }
        }
    }
    text
}

fn map_id(map: &str, outside: u64) -> u64 {
    let inside = |line: &str| {
        let mut numbers = line.split_ascii_whitespace().filter_map(|word| word.parse::<u64>().ok());
        let (first, offset, count) = (numbers.next()?, outside.checked_sub(numbers.next()?)?, numbers.next()?);
        (offset < count).then_some(first + offset)
    };
    map.lines().find_map(inside).unwrap_or(OVERFLOW_ID)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_counters_the_start_time_and_the_protected_fields_of_stat_change() {
        let line = |field: &dyn Fn(u64) -> u64| {
            format!("7 (a) b) S {}\n", Vec::from_iter((4..=52).map(|number| field(number).to_string())).join(" "))
        };
        let usage = ResourceUsage { user_us: 1_009_999, major_faults: 100, ..ResourceUsage::default() };
        let corrected = |number| match number {
            12 | 14 => number + 100,
            22 => 5,
            _ => number,
        };
        let hidden = |number| match number {
            26 | 27 => 1,
            28..=30 | 35 | 45.. => 0,
            _ => corrected(number),
        };
        let (real, own) = (line(&|number| number), Account { start_ticks: 5, usage });
        let read = |may_trace| stat(real.as_bytes(), own, ResourceUsage::default(), may_trace).unwrap();
        assert_eq!(read(true), line(&corrected).as_bytes());
        assert_eq!(read(false), line(&hidden).as_bytes());
    }

    #[test]
    fn status_has_the_ids_of_its_readers_namespace() {
        let text = |ids: [&str; 2], peak, switches| {
            let [users, groups] = ids;
            format!(
                "Name:\ta:1\nUid:\t{users}\nGroups:\t{groups} \nVmHWM:\t {peak} kB\nSigBlk:\t0010\nvoluntary_ctxt_switches:\t{switches}\n"
            )
        };
        let usage = ResourceUsage { peak_resident_kb: 900, voluntary_switches: 5, ..ResourceUsage::default() };
        let (real, maps) = (text(["1000\t0", "7 8"], 20, 1), ["0 1000 1\n".to_owned(), "0 0 1\n5 8 2\n".to_owned()]);
        assert_eq!(status(real.as_bytes(), usage, None), text(["1000\t0", "7 8"], 900, 6).as_bytes());
        assert_eq!(status(real.as_bytes(), usage, Some(&maps)), text(["0\t65534", "65534 5"], 900, 6).as_bytes());
    }
}

//! eventfd, timerfd and signalfd, whose state is in fdinfo.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use checkpoint_model::image::descriptors::{Kind, TimerImage};
use checkpoint_model::obstacles::cause::Cause;
use sys::fd::events;
use sys::libc;

use super::{DumpContext, DumpError, Handler, ScanContext};
use crate::scan::{FdInfo, ScannedFile};

fn incomplete(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("fdinfo lacks the state of {what}"))
}

/// eventfd.
pub(crate) struct Event;

impl Handler for Event {
    fn recognises(&self, seen: &ScannedFile) -> bool {
        seen.is_anonymous("eventfd")
    }

    fn obstacle(&self, _: &ScannedFile, _: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        Ok(None)
    }

    fn dump(&self, seen: &ScannedFile, _: usize, _: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        let info = seen.info()?;
        let count = info.value("eventfd-count:").and_then(|text| u64::from_str_radix(text, 16).ok());
        let count = count.ok_or_else(|| incomplete("an eventfd"))?;
        let semaphore = match info.value("eventfd-semaphore:") {
            Some(text) => text != "0",
            None => is_semaphore(seen.file()?.as_fd(), count)?,
        };
        Ok(Kind::Event { count, semaphore })
    }
}

/// Finds the mode of a frozen job's eventfd, which fdinfo lacks before Linux 6.5. With a count of at least 2, only a
/// semaphore reads as 1. The count is restored.
fn is_semaphore(eventfd: BorrowedFd<'_>, count: u64) -> io::Result<bool> {
    let add = |value: u64| if value == 0 { Ok(0) } else { sys::fd::write(eventfd, &value.to_ne_bytes()) };
    let take = || {
        let mut value = [0; 8];
        sys::fd::read(eventfd, &mut value).map(|_| u64::from_ne_bytes(value))
    };
    let added = 2u64.saturating_sub(count);
    add(added)?;
    let taken = take()?;
    match taken.checked_sub(added) {
        Some(own) => add(own).map(drop)?,
        None => take().map(drop)?,
    }
    Ok(taken == 1)
}

/// timerfd.
pub(crate) struct Timer;

impl Handler for Timer {
    fn recognises(&self, seen: &ScannedFile) -> bool {
        seen.is_anonymous("timerfd")
    }

    fn obstacle(&self, _: &ScannedFile, _: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        Ok(None)
    }

    fn dump(&self, seen: &ScannedFile, _: usize, _: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        let mut timer = read_timer(seen)?;
        // This is the host's clock; `adjust_timer_clocks` converts it to the job's.
        timer.read_at_ns = Some(sys::process::clock_ns(libc::CLOCK_MONOTONIC));
        if timer.settime_flags & libc::TFD_TIMER_ABSTIME != 0 && is_settable(timer.clock) && timer.left_ns > 0 {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            let now_ns = u64::try_from(now.as_nanos()).unwrap_or(u64::MAX);
            timer.expires_at_ns = Some(now_ns.saturating_add(timer.left_ns));
        }
        Ok(Kind::Timer(timer))
    }
}

/// Reads a timer with its remaining time. An expired periodic timer that hasn't been read shows no remaining time, like
/// a disarmed one, until its expirations are counted. Counting them is invisible to the program, because read(2) does
/// the same.
fn read_timer(seen: &ScannedFile) -> io::Result<TimerImage> {
    let mut attempts = 0;
    loop {
        events::count_expiries(seen.file()?.as_fd())?;
        let info = FdInfo::read(seen.pid, seen.number)?;
        let mut timer = parse_timer(&info).ok_or_else(|| incomplete("a timerfd"))?;
        if timer.interval_ns == 0 || timer.left_ns > 0 || timer.ticks == 0 {
            return Ok(timer);
        }
        // The timer expired again between the two calls.
        attempts += 1;
        if attempts == ATTEMPTS {
            timer.left_ns = timer.interval_ns;
            return Ok(timer);
        }
    }
}

/// Attempts at reading a rapidly expiring timer before assuming that a full interval is left.
const ATTEMPTS: u32 = 16;

fn is_settable(clock: i32) -> bool {
    clock == libc::CLOCK_REALTIME || clock == libc::CLOCK_REALTIME_ALARM
}

/// Advances a timer by `passed`. Returns the number of expirations and the time left. Times are in nanoseconds; a
/// disarmed timer has 0 left.
pub fn advance(left: u64, interval: u64, passed: u64) -> (u64, u64) {
    match passed.checked_sub(left) {
        _ if left == 0 => (0, 0),
        None => (0, left - passed),
        Some(_) if interval == 0 => (1, 0),
        Some(late) => (1 + late / interval, interval - late % interval),
    }
}

fn parse_timer(info: &FdInfo) -> Option<TimerImage> {
    // "(seconds, nanoseconds)"
    let nanoseconds = |key| {
        let text: &str = info.value(key)?;
        let (seconds, rest) = text.strip_prefix('(')?.strip_suffix(')')?.split_once(", ")?;
        let time = Duration::new(seconds.parse().ok()?, rest.parse().ok()?);
        u64::try_from(time.as_nanos()).ok()
    };
    Some(TimerImage {
        clock: info.value("clockid:")?.parse().ok()?,
        settime_flags: i32::from_str_radix(info.value("settime flags:")?, 8).ok()?,
        ticks: info.value("ticks:")?.parse().ok()?,
        left_ns: nanoseconds("it_value:")?,
        expires_at_ns: None,
        interval_ns: nanoseconds("it_interval:")?,
        read_at_ns: None,
    })
}

/// Recreates a timer, accounting for the time since the dump. `now_ns` is the job's CLOCK_MONOTONIC.
pub(crate) fn make_timer(image: &TimerImage, now_ns: i64) -> io::Result<OwnedFd> {
    let TimerImage { clock, settime_flags, mut ticks, mut left_ns, expires_at_ns, interval_ns, read_at_ns } = *image;
    let fd = events::timerfd(clock)?;
    if let Some(read_at_ns) = read_at_ns
        && expires_at_ns.is_none()
    {
        let passed_ns = u64::try_from(now_ns.saturating_sub(read_at_ns)).unwrap_or_default();
        let expired;
        (expired, left_ns) = advance(left_ns, interval_ns, passed_ns);
        ticks += expired;
    }
    let interval = Duration::from_nanos(interval_ns);
    match expires_at_ns {
        Some(at) => events::set_timer(fd.as_fd(), settime_flags, Duration::from_nanos(at), interval)?,
        // On a clock that can't be set, a relative expiration is equivalent to an absolute one.
        None if left_ns > 0 => events::set_timer(fd.as_fd(), 0, Duration::from_nanos(left_ns), interval)?,
        None => {}
    }
    if ticks > 0 {
        events::set_timer_ticks(fd.as_fd(), ticks)?;
    }
    Ok(fd)
}

/// signalfd.
pub(crate) struct Signal;

impl Handler for Signal {
    fn recognises(&self, seen: &ScannedFile) -> bool {
        seen.is_anonymous("signalfd")
    }

    fn obstacle(&self, _: &ScannedFile, _: &ScanContext<'_>) -> io::Result<Option<Cause>> {
        Ok(None)
    }

    fn dump(&self, seen: &ScannedFile, _: usize, _: &mut DumpContext<'_>) -> Result<Kind, DumpError> {
        let mask = seen.info()?.value("sigmask:").and_then(|text| u64::from_str_radix(text, 16).ok());
        mask.map(|mask| Kind::Signal { mask }).ok_or_else(|| incomplete("a signalfd").into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probing_an_eventfd_finds_its_mode_and_keeps_its_count() {
        for (count, semaphore) in [0, 1, 2, 3, u64::MAX - 1].into_iter().flat_map(|it| [(it, false), (it, true)]) {
            let eventfd = events::eventfd(count, semaphore).unwrap();
            assert_eq!(is_semaphore(eventfd.as_fd(), count).unwrap(), semaphore);
            let info = FdInfo::read(sys::Pid::this(), std::os::fd::AsRawFd::as_raw_fd(&eventfd)).unwrap();
            assert_eq!(info.value("eventfd-count:").unwrap(), format!("{count:x}"));
        }
    }

    #[test]
    fn advancing_a_timer_keeps_its_phase() {
        assert_eq!(advance(0, 7, 100), (0, 0));
        assert_eq!(advance(10, 7, 3), (0, 7));
        assert_eq!(advance(10, 0, 10), (1, 0));
        assert_eq!(advance(10, 7, 10), (1, 7));
        assert_eq!(advance(10, 7, 16), (1, 1));
        assert_eq!(advance(10, 7, 17), (2, 7));
    }
}

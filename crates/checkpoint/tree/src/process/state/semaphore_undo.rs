//! The adjustments of System V semaphores (`SEM_UNDO`).
//!
//! A process that held a lock and lost its adjustment would take the lock again by exiting. No call reads an adjustment,
//! but semop(2) fails with ERANGE if it would push one below -32768. A list of operations is atomic, so one that ends in
//! an impossible operation compares the adjustment with a bound and changes nothing.

use std::io;

use checkpoint_descriptors::job::SyscallInjector;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::sysv::{SemaphoreAdjustment, SystemV};
use checkpoint_model::image::{LiveProcess, NamespaceContent, OwnNamespace};
use sys::inject::{Results, Slot, SyscallBatch};
use sys::{Pid, fd, libc};

const NO_WAIT: i16 = 0o4000;
const UNDO: i16 = 0x1000;

/// Finds the adjustments of a frozen process with the host PID `pid`. `of_job` and `namespaces` hold its semaphores.
pub(crate) fn dump(
    (process, live): (u32, &LiveProcess),
    (pid, init): (Pid, Pid),
    (of_job, namespaces): (&SystemV, &[OwnNamespace]),
    injector: &mut dyn SyscallInjector,
) -> Result<Vec<SemaphoreAdjustment>> {
    let own = live.namespaces.iter().find_map(|index| match &namespaces.get(*index as usize)?.content {
        NamespaceContent::Ipc(own, _) => Some(own),
        _ => None,
    });
    let sets = &own.unwrap_or(of_job).semaphores;
    // Init has no adjustments.
    if sets.is_empty() || fd::kcmp_semaphore_adjustments(pid, init).unwrap_or(false) {
        return Ok(Vec::new());
    }
    let zeros = sets.iter().flat_map(|set| {
        let values = (0..=u16::MAX).zip(&set.values);
        values.map(|(index, value)| SemaphoreAdjustment {
            set: set.rights.id,
            index,
            value: value.cast_signed(),
            amount: 0,
        })
    });
    measure(zeros.collect(), &mut |batch| injector.run(process, batch))
        .map_err(|error| Error::process(process, "reading its semaphore adjustments", error))
}

/// Recreates an adjustment without changing its semaphore. The stub must still be privileged.
pub(crate) fn restore(process: u32, adjustment: SemaphoreAdjustment, injector: &mut dyn SyscallInjector) -> Result<()> {
    let SemaphoreAdjustment { value, amount, .. } = adjustment;
    let (size, (up, down)) = (amount.saturating_abs(), if amount > 0 { (0, UNDO) } else { (UNDO, 0) });
    let mut batch = SyscallBatch::new();
    let call = operate(&mut batch, adjustment, &[(size, up), (-size, down), (value, 0)]);
    let result = injector.run(process, &batch).and_then(|results| results.get(call));
    result.map(drop).map_err(|error| Error::process(process, "restoring its semaphore adjustments", error))
}

/// Drops the adjustments that are zero, and finds the amounts of the others by bisection.
fn measure(
    all: Vec<SemaphoreAdjustment>,
    run: &mut dyn FnMut(&SyscallBatch) -> io::Result<Results>,
) -> io::Result<Vec<SemaphoreAdjustment>> {
    let is_below = |results: &Results, call| results.raw(call) == -i64::from(libc::ERANGE);
    let reaches = |results: &Results, call| results.raw(call) == -i64::from(libc::EAGAIN);
    let mut batch = SyscallBatch::new();
    let calls: Vec<_> = all.iter().map(|next| [0, 1].map(|bound| compare(&mut batch, *next, bound))).collect();
    let results = run(&batch)?;
    // Neither holds for a set that the process may not alter.
    let nonzero =
        all.into_iter().zip(calls).filter(|(_, [zero, one])| is_below(&results, *zero) || reaches(&results, *one));
    let mut found: Vec<_> = nonzero.map(|(next, _)| SemaphoreAdjustment { amount: i16::MIN, ..next }).collect();
    for bit in (0..if found.is_empty() { 0 } else { i16::BITS }).rev() {
        let raised = |next: &SemaphoreAdjustment| next.amount.saturating_add_unsigned(1 << bit);
        let mut batch = SyscallBatch::new();
        let calls: Vec<_> = found.iter().map(|next| compare(&mut batch, *next, raised(next))).collect();
        let results = run(&batch)?;
        for (next, _) in found.iter_mut().zip(calls).filter(|(_, call)| reaches(&results, *call)) {
            next.amount = raised(next);
        }
    }
    Ok(found)
}

/// Appends a call that fails with ERANGE if the adjustment is below `bound`, and otherwise with EAGAIN.
fn compare(batch: &mut SyscallBatch, of: SemaphoreAdjustment, bound: i16) -> Slot {
    let (mut left, mut operations) = (bound.abs_diff(i16::MIN), Vec::new());
    while left > 0 {
        let step = i16::try_from(left).unwrap_or(i16::MAX);
        operations.extend([(step, UNDO), (-step, 0)]);
        left -= step.unsigned_abs();
    }
    operations.push((-1, 0));
    operate(batch, of, &operations)
}

/// Appends a semop(2) that takes the semaphore to zero, and then applies these changes with their flags.
fn operate(batch: &mut SyscallBatch, on: SemaphoreAdjustment, operations: &[(i16, i16)]) -> Slot {
    let all = [&[(on.value.saturating_neg(), 0)], operations].concat();
    let fields = all.iter().flat_map(|(change, flags)| [on.index.cast_signed(), *change, flags | NO_WAIT]);
    let list = batch.data(&Vec::from_iter(fields.flat_map(i16::to_ne_bytes)));
    batch.syscall(libc::SYS_semop, &[on.set.into(), list.into(), all.len().into()])
}

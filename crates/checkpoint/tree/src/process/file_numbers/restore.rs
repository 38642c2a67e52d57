//! Gives a restored process its table, and redirects its C library.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::file_numbers::{FileNumber, KeptNumbers, StatCalls};
use checkpoint_model::image::layout::Layout;
use checkpoint_model::image::{ProcessState, ThreadImage, TreeImage};
use sys::Pid;
use sys::memory::vm::Memory;
use sys::process::stat_routine::{self, ENTRY_BYTES, HEADER_BYTES};

use super::{FILES_MAX, ROUTINE_AT, TABLE, number_of};
use crate::process::accounting;
use crate::process::c_library::{JUMP_BYTES, STAT_STUBS_BYTES, SYSCALL, jump};
use crate::process::stubs::Stubs;

/// Maps the numbers that the kernel reports to those that the process sees.
type Replacements = BTreeMap<FileNumber, FileNumber>;

/// Call it once the processes have their descriptors, and before their threads get the registers of the image.
pub(crate) fn restore(image: &mut TreeImage, layout: &Layout, stubs: &mut Stubs) -> Result<()> {
    for kept in &image.file_numbers {
        let process = image.processes.iter_mut().find(|it| it.process == kept.process).map(|it| &mut it.state);
        let Some(ProcessState::Alive(live)) = process else { continue };
        let has_mapping = layout.process(kept.process).is_some_and(accounting::has_mapping);
        restore_process(stubs.get(kept.process)?.pid, kept, has_mapping, &mut live.threads)
            .map_err(|error| Error::process(kept.process, "keeping the inode numbers of its databases", error))?;
    }
    Ok(())
}

fn restore_process(pid: Pid, kept: &KeptNumbers, has_mapping: bool, threads: &mut [ThreadImage]) -> io::Result<()> {
    let memory = Memory::open(pid)?;
    let (serial, earlier) = if has_mapping { read_table(&memory)? } else { Default::default() };
    let replacement = |&(descriptor, number): &(_, FileNumber)| {
        Ok((number_of(pid, descriptor)?, *earlier.get(&number).unwrap_or(&number)))
    };
    let table = permutation(kept.files.iter().map(replacement).collect::<io::Result<_>>()?);
    if table == earlier {
        return Ok(());
    }
    if !has_mapping || table.len() > 2 * FILES_MAX {
        return Err(io::Error::other("it has no room for them"));
    }
    let entries = table.iter().flat_map(|(real, seen)| [real.0, real.1, seen.0, seen.1]);
    let words = [serial.wrapping_add(1), (table.len() * ENTRY_BYTES) as u64].into_iter().chain(entries);
    let bytes = stat_routine::code().iter().copied().chain(words.flat_map(u64::to_ne_bytes));
    memory.write(ROUTINE_AT, &Vec::from_iter(bytes))?;
    kept.libraries.iter().try_for_each(|calls| redirect(&memory, calls, threads))
}

/// The serial number and the entries. Both are empty in memory that has never been written.
fn read_table(memory: &Memory) -> io::Result<(u64, Replacements)> {
    let mut header = [[0; 8]; 2];
    memory.read(TABLE.start, header.as_flattened_mut())?;
    let [serial, bytes] = header.map(u64::from_ne_bytes);
    let mut entries = vec![[[0; 8]; 4]; (bytes as usize / ENTRY_BYTES).min(2 * FILES_MAX)];
    memory.read(TABLE.start + HEADER_BYTES as u64, entries.as_flattened_mut().as_flattened_mut())?;
    let entries = entries.into_iter().map(|words| words.map(u64::from_ne_bytes));
    Ok((serial, entries.map(|[device, inode, a, b]| ((device, inode), (a, b))).collect()))
}

/// Adds the entries that give the freed numbers to the files whose own are now taken.
fn permutation(mut table: Replacements) -> Replacements {
    table.retain(|real, seen| real != seen);
    let (real, seen) = (BTreeSet::from_iter(table.keys().copied()), BTreeSet::from_iter(table.values().copied()));
    table.extend(seen.difference(&real).copied().zip(real.difference(&seen).copied()));
    table
}

fn redirect(memory: &Memory, calls: &StatCalls, threads: &mut [ThreadImage]) -> io::Result<()> {
    let unknown = || io::Error::other("its C library has other code than its file");
    let patch = Patch::of(calls).ok_or_else(unknown)?;
    memory.write(calls.room, &patch.code)?;
    for ((site, code), stub) in calls.sites.iter().zip(patch.stubs) {
        let mut found = vec![0; code.len()];
        memory.read(*site, &mut found)?;
        if found != code.as_slice() {
            return Err(unknown());
        }
        memory.write(*site, &jump(*site, stub))?;
        // A thread that is past the jump, and hasn't made its call, continues at the same instruction of the stub.
        for thread in &mut *threads {
            let offset = thread.instruction().and_then(|address| address.checked_sub(*site));
            if let Some(offset) = offset.filter(|it| (1..=(code.len() - SYSCALL.len()) as u64).contains(it)) {
                thread.set_instruction(stub + offset);
            }
        }
    }
    Ok(())
}

/// The content of [`StatCalls::room`].
pub(super) struct Patch {
    code: Vec<u8>,
    /// The address of each site's stub.
    stubs: Vec<u64>,
}

impl Patch {
    /// `None` if it doesn't fit.
    pub fn of(calls: &StatCalls) -> Option<Patch> {
        const LEA_BYTES: u64 = 7;
        // movabs r11, ROUTINE_AT; jmp r11
        let mut code = [&[0x49, 0xbb][..], &ROUTINE_AT.to_le_bytes(), &[0x41, 0xff, 0xe3]].concat();
        let (end, mut stubs) = (|code: &[u8]| calls.room.wrapping_add(code.len() as u64), Vec::new());
        for (site, own) in &calls.sites {
            stubs.push(end(&code));
            code.extend(own.strip_suffix(&SYSCALL).filter(|moves| moves.len() >= JUMP_BYTES)?);
            // lea rcx, [rip + back]
            let back = site.wrapping_add(own.len() as u64).wrapping_sub(end(&code)).wrapping_sub(LEA_BYTES);
            code.extend([0x48, 0x8d, 0x0d].iter().chain(&back.to_le_bytes()[..4]));
            code.extend(jump(end(&code), calls.room));
        }
        (code.len() as u64 <= STAT_STUBS_BYTES).then_some(Patch { code, stubs })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_files_get_one_number() {
        let table = |pairs: &[(u64, u64)]| Replacements::from_iter(pairs.iter().map(|it| ((1, it.0), (1, it.1))));
        assert_eq!(permutation(table(&[(5, 5)])), table(&[]));
        assert_eq!(permutation(table(&[(5, 7)])), table(&[(5, 7), (7, 5)]));
        assert_eq!(permutation(table(&[(5, 7), (7, 9), (2, 2)])), table(&[(5, 7), (7, 9), (9, 5)]));
    }
}

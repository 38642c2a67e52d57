//! Completes system calls that the freeze interrupted after a partial transfer.
//!
//! Programs rely on a blocking write(2), or a recv(2) with `MSG_WAITALL`, to transfer everything unless a signal
//! handler runs. A ptrace stop, however, makes such a call return a short count, and restarting it would repeat the
//! transferred part. So the thread is redirected to a trampoline that repeats the call for the remainder, adds the two
//! results, and jumps back to the program:
//!
//! ```text
//! | code page, r-x: an array of equal slots | data pages, rw-: the parameters of each slot |
//! ```
//!
//! The trampoline pages become part of the process and migrate with it. A thread that is stopped again inside a slot
//! continues in another slot. A slot is free once its thread has left it. The pages are never unmapped, and are
//! recognized by their code. A remainder with many iovecs gets a trampoline with larger slots.

use std::collections::VecDeque;
use std::io;
use std::os::fd::AsFd;

use checkpoint_model::job::REGION_AT;
use sys::inject::{Region, SyscallBatch};
use sys::memory::vm::{self, Memory};
use sys::ptrace::{Register, Registers, Stopped};
use sys::{Pid, fd, libc, process, socket};

use super::control_buffers::ControlBuffers;
use super::message_header::{Header, MSG_CONTROL, MSG_CONTROLLEN, MSG_FLAGS, MSG_IOV, MSG_IOVLEN};
use super::timed_syscalls::CALL_BYTES;
use crate::terminals;

const PAGE: u64 = 4096;
const SLOTS: u64 = 16;
const CODE_BYTES: u64 = 128;
/// The two sizes of a slot's data. The larger one has room for `UIO_MAXIOV` iovecs.
const DATA_BYTES: [u64; 2] = [512, 16_640];
/// Offsets within a slot's data.
const DONE: u64 = 0;
const SECOND: u64 = 8;
const THIRD: u64 = 16;
const RETURN_ADDRESS: u64 = 24;
const BUSY: u64 = 32;
/// The `msg_controllen` with which the slot's call begins.
const CAPACITY: u64 = 40;
const MESSAGE: u64 = 48;
/// The address to which the slot copies `msg_controllen` and `msg_flags` of its message.
const RESULTS_ADDRESS: u64 = 104;
const IOVECS: u64 = 112;
/// The size of `struct iovec`.
const IOVEC_BYTES: u64 = 16;

/// The remainder of a partial call.
#[derive(Debug)]
struct Remainder {
    number: i64,
    /// The second and third argument of the repeated call, unless it uses iovecs.
    arguments: [u64; 2],
    /// The remaining iovecs, as (address, length).
    iovecs: Option<Vec<(u64, u64)>>,
    /// The header of a recvmsg(2).
    received: Option<Header>,
}

/// If a thread was stopped after a partial transfer, arranges for it to finish the call when it resumes. `pid` is its
/// process.
pub(crate) fn finish_later(pid: Pid, stopped: &mut Stopped, buffers: &ControlBuffers) -> io::Result<()> {
    let (mut registers, before) = (stopped.registers()?, buffers.take(stopped.thread()));
    let Some(rest) = remainder_of(pid, &registers)? else { return Ok(()) };
    let (mask, slots) = (stopped.signal_mask()?, find_slots(pid)?);
    let capacity = match rest.received.filter(|header| header.control != 0) {
        Some(header) if header.has_descriptors(pid)? => return Ok(()),
        Some(header) => control_capacity(pid, header, before, &slots)?,
        None => 0,
    };
    let bytes = IOVECS + rest.iovecs.as_ref().map_or(0, Vec::len) as u64 * IOVEC_BYTES;
    let slot = free_slot(pid, stopped, slots, bytes)?;
    let mut data = vec![0; bytes as usize];
    let mut put = |at: u64, word: u64| data[at as usize..][..8].copy_from_slice(&word.to_ne_bytes());
    put(DONE, registers.result().cast_unsigned());
    put(SECOND, registers.get(Register::Rsi));
    put(THIRD, registers.get(Register::Rdx));
    put(RETURN_ADDRESS, registers.get(Register::Rip));
    put(BUSY, 1);
    put(RESULTS_ADDRESS, rest.received.map_or(slot.data + MESSAGE, |header| header.address) + MSG_CONTROLLEN);
    if let Some(header) = rest.received {
        put(MESSAGE + MSG_CONTROL, header.control);
        put(MESSAGE + MSG_CONTROLLEN, capacity);
        put(CAPACITY, capacity);
    }
    let [mut second, mut third] = rest.arguments;
    if let Some(iovecs) = &rest.iovecs {
        for (index, (address, length)) in (0..).zip(iovecs) {
            put(IOVECS + index * IOVEC_BYTES, *address);
            put(IOVECS + index * IOVEC_BYTES + 8, *length);
        }
        let (list, count) = (slot.data + IOVECS, iovecs.len() as u64);
        if [libc::SYS_writev, libc::SYS_pwritev2].contains(&rest.number) {
            (second, third) = (list, count);
        } else {
            // The peer's address and the control messages were sent with the first part.
            put(MESSAGE + MSG_IOV, list);
            put(MESSAGE + MSG_IOVLEN, count);
            (second, third) = (slot.data + MESSAGE, registers.get(Register::Rdx));
        }
    }
    write(pid, slot.data, &data)?;
    registers.set(Register::Rsi, second);
    registers.set(Register::Rdx, third);
    registers.set(Register::Rax, rest.number.cast_unsigned());
    registers.set(Register::OrigRax, u64::MAX);
    registers.set(Register::Rip, slot.code);
    stopped.set_state(registers, mask)
}

/// The `msg_controllen` with which a call began. `before` is the header of the thread's call before the stop.
fn control_capacity(pid: Pid, header: Header, before: Option<Header>, slots: &[Slot]) -> io::Result<u64> {
    if let Some(slot) = slots.iter().find(|slot| slot.data + MESSAGE == header.address) {
        return read_word(pid, slot.data + CAPACITY);
    }
    let before = before.filter(|before| (before.address, before.control) == (header.address, header.control));
    before.map(|before| before.control_bytes).ok_or_else(|| io::Error::other("the control buffer's size is unknown"))
}

/// The remainder of the thread's system call, if that returned a short count.
fn remainder_of(pid: Pid, registers: &Registers) -> io::Result<Option<Remainder>> {
    let (Some(number), Ok(done @ 1..)) = (registers.call(), u64::try_from(registers.result())) else { return Ok(None) };
    if is_rewound(registers) {
        return Ok(None);
    }
    let [descriptor, second, third, fourth, _, sixth] = registers.call_arguments();
    let flags = |word: u64| (word & 0xffff_ffff) as i32;
    const MAY_BE_SHORT: i32 =
        libc::MSG_DONTWAIT | libc::MSG_OOB | libc::MSG_PEEK | libc::MSG_TRUNC | libc::MSG_ERRQUEUE;
    let waits = |flags: i32, receives: bool| flags & MAY_BE_SHORT == 0 && (!receives || flags & libc::MSG_WAITALL != 0);
    let mut received = None;
    let iovecs = match number {
        libc::SYS_write => None,
        libc::SYS_sendto if waits(flags(fourth), false) => None,
        libc::SYS_recvfrom if waits(flags(fourth), true) => None,
        libc::SYS_writev => Some((second, third)),
        libc::SYS_pwritev2 if flags(sixth) & libc::RWF_NOWAIT == 0 => Some((second, third)),
        libc::SYS_sendmsg | libc::SYS_recvmsg if waits(flags(third), number == libc::SYS_recvmsg) => {
            let header = Header::read(pid, second)?;
            received = (number == libc::SYS_recvmsg).then_some(header);
            Some(header.iovecs)
        }
        _ => return Ok(None),
    };
    let rest = match iovecs {
        None if done < third => Remainder { number, arguments: [second + done, third - done], iovecs: None, received },
        None => return Ok(None),
        Some((list, count)) => {
            let Some(iovecs) = iovecs_left(pid, list, count, done)? else { return Ok(None) };
            Remainder { number, arguments: [0; 2], iovecs: Some(iovecs), received }
        }
    };
    Ok(is_blocking_stream(pid, flags(descriptor))?.then_some(rest))
}

/// Whether the kernel has already prepared the call's restart, so that rax has the call's number and not a count. A
/// thread that is stopped again before it has returned to user space is in this state. The `syscall` instruction has
/// left the address of the next instruction in rcx.
fn is_rewound(registers: &Registers) -> bool {
    registers.get(Register::Rip).wrapping_add(CALL_BYTES) == registers.get(Register::Rcx)
}

/// The iovecs that remain after `done` bytes; `None` if there are none.
fn iovecs_left(pid: Pid, list: u64, count: u64, done: u64) -> io::Result<Option<Vec<(u64, u64)>>> {
    let Some(count) = usize::try_from(count).ok().filter(|count| *count <= libc::UIO_MAXIOV as usize) else {
        return Ok(None);
    };
    let mut bytes = vec![0; count * IOVEC_BYTES as usize];
    vm::read_exact(pid, list, &mut bytes)?;
    let words = bytes.as_chunks::<8>().0.iter().map(|word| u64::from_ne_bytes(*word));
    let words: Vec<u64> = words.collect();
    let mut iovecs: VecDeque<(u64, u64)> =
        words.as_chunks::<2>().0.iter().map(|&[address, length]| (address, length)).collect();
    let mut done = done;
    while let Some((address, length)) = iovecs.pop_front() {
        if done < length {
            iovecs.push_front((address + done, length - done));
            break;
        }
        done -= length;
    }
    Ok((!iovecs.is_empty()).then(|| iovecs.into()))
}

/// Whether a file descriptor is a blocking pipe, terminal or stream socket.
fn is_blocking_stream(pid: Pid, descriptor: i32) -> io::Result<bool> {
    let file = process::fetch_descriptor(pid, descriptor)?;
    if fd::status_flags(file.as_fd())? & libc::O_NONBLOCK != 0 {
        return Ok(false);
    }
    let status = fd::status(file.as_fd())?;
    Ok(match status.file_type() {
        libc::S_IFIFO => true,
        libc::S_IFCHR => terminals::end(status.special).is_some(),
        libc::S_IFSOCK => socket::int_option(file.as_fd(), libc::SOL_SOCKET, libc::SO_TYPE)? == libc::SOCK_STREAM,
        _ => false,
    })
}

/// Addresses of a slot.
struct Slot {
    code: u64,
    data: u64,
    data_bytes: u64,
}

fn slots(code: u64, data_bytes: u64) -> impl Iterator<Item = Slot> {
    let slot =
        move |index| Slot { code: code + index * CODE_BYTES, data: code + PAGE + index * data_bytes, data_bytes };
    (0..SLOTS).map(slot)
}

/// The slots of all trampolines in a process.
fn find_slots(pid: Pid) -> io::Result<Vec<Slot>> {
    let (pages, mut all) = (DATA_BYTES.map(|bytes| (bytes, code_page(bytes))), Vec::new());
    for mapping in vm::maps(pid)? {
        let is_candidate =
            mapping.execute && !mapping.write && mapping.inode == 0 && mapping.end - mapping.start == PAGE;
        let mut found = [0; (SLOTS * CODE_BYTES) as usize];
        if is_candidate && vm::read_exact(pid, mapping.start, &mut found).is_ok() {
            let same = pages.iter().filter(|(_, page)| *page == found);
            all.extend(same.flat_map(|(bytes, _)| slots(mapping.start, *bytes)));
        }
    }
    Ok(all)
}

/// Finds a free slot for this much data, mapping new trampoline pages if necessary.
fn free_slot(pid: Pid, stopped: &mut Stopped, existing: Vec<Slot>, bytes: u64) -> io::Result<Slot> {
    for slot in existing {
        if slot.data_bytes >= bytes && read_word(pid, slot.data + BUSY)? == 0 {
            return Ok(slot);
        }
    }
    let data_bytes = DATA_BYTES[usize::from(bytes > DATA_BYTES[0])];
    let code = install(stopped, data_bytes)?;
    Ok(Slot { code, data: code + PAGE, data_bytes })
}

/// Maps the trampoline pages, and returns their address.
fn install(stopped: &mut Stopped, data_bytes: u64) -> io::Result<u64> {
    let region = Region::install(stopped, REGION_AT, true)?;
    let mut batch = SyscallBatch::new();
    let (protection, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    let length = PAGE + SLOTS * data_bytes;
    let arguments = [0.into(), length.into(), protection.into(), flags.into(), (-1).into(), 0.into()];
    let mapped = batch.require(libc::SYS_mmap, &arguments);
    // PR_SET_MDWE forbids making a writable page executable, so the code is written through /proc/PID/mem.
    let (protection, flags) = (libc::PROT_READ | libc::PROT_EXEC, flags | libc::MAP_FIXED);
    batch
        .require(libc::SYS_mmap, &[mapped.into(), PAGE.into(), protection.into(), flags.into(), (-1).into(), 0.into()]);
    let results = batch.run(stopped, region);
    region.remove(stopped)?;
    let start = results?.get(mapped)?;
    Memory::open(stopped.thread())?.write(start, &code_page(data_bytes)).map(|()| start)
}

/// The code of all slots.
fn code_page(data_bytes: u64) -> Vec<u8> {
    slots(0, data_bytes).flat_map(|slot| slot_code(slot.code, slot.data)).collect()
}

/// The machine code of a slot. Like a system call, it preserves all registers except rax, rcx and r11.
fn slot_code(code: u64, data: u64) -> [u8; CODE_BYTES as usize] {
    let mut bytes: Vec<u8> = Vec::new();
    // Emits an instruction with a RIP-relative reference to a word of the slot's data, followed by the bytes `after`.
    let with_word = |bytes: &mut Vec<u8>, instruction: &[u8], word: u64, after: &[u8]| {
        bytes.extend_from_slice(instruction);
        let end = code + bytes.len() as u64 + 4 + after.len() as u64;
        let distance = u32::try_from(data + word - end).unwrap_or_default();
        bytes.extend_from_slice(&distance.to_le_bytes());
        bytes.extend_from_slice(after);
    };
    bytes.extend_from_slice(&[0x0f, 0x05]); // syscall
    bytes.extend_from_slice(&[0x48, 0x85, 0xc0]); // test rax, rax
    bytes.extend_from_slice(&[0x7e, 0x25]); // jle 1f
    with_word(&mut bytes, &[0x48, 0x8b, 0x0d], RESULTS_ADDRESS, &[]); // mov rcx, [results]
    with_word(&mut bytes, &[0x4c, 0x8b, 0x1d], MESSAGE + MSG_CONTROLLEN, &[]); // mov r11, [msg_controllen]
    bytes.extend_from_slice(&[0x4c, 0x89, 0x19]); // mov [rcx], r11
    with_word(&mut bytes, &[0x44, 0x8b, 0x1d], MESSAGE + MSG_FLAGS, &[]); // mov r11d, [msg_flags]
    bytes.extend_from_slice(&[0x44, 0x89, 0x59, 0x08]); // mov [rcx + 8], r11d
    with_word(&mut bytes, &[0x48, 0x03, 0x05], DONE, &[]); // add rax, [done]
    bytes.extend_from_slice(&[0xeb, 0x07]); // jmp 2f
    with_word(&mut bytes, &[0x48, 0x8b, 0x05], DONE, &[]); // 1: mov rax, [done]
    with_word(&mut bytes, &[0x48, 0x8b, 0x35], SECOND, &[]); // 2: mov rsi, [second]
    with_word(&mut bytes, &[0x48, 0x8b, 0x15], THIRD, &[]); // mov rdx, [third]
    with_word(&mut bytes, &[0x48, 0x8b, 0x0d], RETURN_ADDRESS, &[]); // mov rcx, [back]
    // The slot's data isn't read after this point.
    with_word(&mut bytes, &[0xc6, 0x05], BUSY, &[0]); // mov byte [busy], 0
    bytes.extend_from_slice(&[0xff, 0xe1]); // jmp rcx
    bytes.resize(CODE_BYTES as usize, 0xcc);
    std::array::from_fn(|index| bytes[index])
}

fn read_word(pid: Pid, address: u64) -> io::Result<u64> {
    let mut word = [0; 8];
    vm::read_exact(pid, address, &mut word).map(|()| u64::from_ne_bytes(word))
}

fn write(pid: Pid, address: u64, data: &[u8]) -> io::Result<()> {
    match vm::write_vectored(pid, std::iter::once((address, data)))? {
        written if written == data.len() => Ok(()),
        _ => Err(io::Error::from_raw_os_error(libc::EFAULT)),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::process::Command;
    use std::time::{Duration, Instant};

    use sys::ptrace::{Seized, back_off, restart};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);
    const PIPE_BYTES: usize = 64 << 10;

    #[test]
    fn a_write_that_is_about_to_be_restarted_loses_no_byte() {
        let (mut reader, mut writer) = io::pipe().unwrap();
        writer.write_all(&vec![0; PIPE_BYTES]).unwrap();
        let mut child = Command::new("echo").arg("hello").stdout(writer).spawn().unwrap();
        let (pid, start) = (Pid::from_raw(child.id().cast_signed()), Instant::now());
        let writing = format!("{} ", libc::SYS_write);
        while !std::fs::read_to_string(format!("/proc/{pid}/syscall")).unwrap().starts_with(&writing) {
            assert!(start.elapsed() < TIMEOUT, "the child doesn't block");
            back_off(start.elapsed());
        }
        let seized = Seized::new(pid).unwrap();
        seized.interrupt().unwrap();
        let mut stopped = seized.wait_stop(TIMEOUT).unwrap().unwrap();

        // These are the steps of the kernel's `arch_do_signal_or_restart`.
        let (mut registers, mask) = (stopped.registers().unwrap(), stopped.signal_mask().unwrap());
        assert_eq!(registers.result(), restart::SYSTEM);
        registers.set(Register::Rax, registers.get(Register::OrigRax));
        registers.set(Register::Rip, registers.get(Register::Rip) - CALL_BYTES);
        stopped.set_state(registers, mask).unwrap();
        finish_later(pid, &mut stopped, &ControlBuffers::default()).unwrap();
        stopped.release().unwrap();

        let mut received = Vec::new();
        reader.read_to_end(&mut received).unwrap();
        let status = child.wait().unwrap();
        assert_eq!(String::from_utf8_lossy(&received[PIPE_BYTES..]), "hello\n");
        assert!(status.success());
    }
}

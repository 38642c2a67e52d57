//! Recreates pseudo-terminals on the target.
//!
//! A new `/dev/pts` allocates numbers from 0, so terminals are also created for gaps in the numbering, and closed at
//! the end. Only a session leader can acquire a controlling terminal, and only children forked afterwards inherit it.
//! Controlling terminals are therefore created as soon as a layout names them, and the rest of their state is restored
//! during the pause.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::os::fd::{AsFd, OwnedFd};

use checkpoint_descriptors::job::SyscallInjector;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::external::terminal::ExternalTerminal;
use checkpoint_model::image::descriptors::{Kind, OpenFile, TerminalFile, TreeDescriptors};
use checkpoint_model::image::terminals::{LiveTerminal, TerminalEnd, TerminalImage};
use checkpoint_model::image::{ProcessImage, ProcessState};
use checkpoint_model::job::INIT;
use checkpoint_model::obstacles::cause::{Cause, ProcessAttribute};
use checkpoint_sandbox::enter::enter_kinds;
use checkpoint_sandbox::terminals::content::PtyPair;
use checkpoint_sandbox::terminals::{self, PTMX, open_flags};
use sys::fd::{self, tty};
use sys::inject::SyscallBatch;
use sys::proc::Task;
use sys::{Pid, libc};

use crate::process::stubs::Stubs;

/// The terminals of a job that is being restored.
#[derive(Debug)]
pub(crate) struct Terminals {
    init: Pid,
    /// Masters, by number.
    masters: BTreeMap<u32, OwnedFd>,
    /// The number of each session's controlling terminal, by the leader's PID.
    controlling: BTreeMap<u32, u32>,
}

/// Open files by their index in the image.
pub(crate) type Opened = HashMap<usize, OwnedFd>;

fn failed(what: &str) -> impl Fn(std::io::Error) -> Error + '_ {
    move |error| Error::system(what, error)
}

impl Terminals {
    pub fn of(init: Pid) -> Terminals {
        Terminals { init, masters: BTreeMap::new(), controlling: BTreeMap::new() }
    }

    /// Forgets a stub that was killed.
    pub fn forget(&mut self, process: u32) {
        self.controlling.remove(&process);
    }

    /// Creates terminals until the one with this number exists; for `None`, creates one with any number.
    fn make(&mut self, number: Option<u32>) -> Result<u32> {
        if let Some(number) = number.filter(|number| self.masters.contains_key(number)) {
            return Ok(number);
        }
        let made = enter_kinds(self.init, libc::CLONE_NEWNS, || {
            let mut made = Vec::new();
            loop {
                let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_NONBLOCK;
                let master = fd::open_at(None, OsStr::new(PTMX), flags, 0)?;
                let index = tty::index(master.as_fd())?;
                tty::set_locked(master.as_fd(), false)?;
                made.push((index, master));
                if number.is_none_or(|number| number <= index) {
                    return Ok(made);
                }
            }
        });
        self.masters.extend(made.map_err(failed("creating a terminal"))?);
        let last = self.masters.last_key_value().map_or(0, |(index, _)| *index);
        match number {
            None => Ok(last),
            Some(number) if self.masters.contains_key(&number) => Ok(number),
            Some(number) => Err(Error::rejected(INIT, Cause::TerminalNumberTaken { number })),
        }
    }

    fn master(&self, number: u32) -> Result<&OwnedFd> {
        self.masters.get(&number).ok_or_else(|| Error::Image(format!("terminal {number} is missing")))
    }

    /// Creates the terminal with this number if necessary, and returns a duplicate of its master.
    pub fn external(&mut self, number: u32) -> Result<ExternalTerminal> {
        let number = self.make(Some(number))?;
        self.master(number)?.try_clone().and_then(ExternalTerminal::of).map_err(failed("opening a terminal"))
    }

    /// Gives the leader of a session its controlling terminal.
    pub fn control(&mut self, leader: u32, number: u32, stubs: &mut Stubs) -> Result<()> {
        if self.controlling.get(&leader) == Some(&number) {
            return Ok(());
        }
        let number = self.make(Some(number))?;
        let slave = tty::open_slave(self.master(number)?.as_fd(), libc::O_RDWR | libc::O_NOCTTY);
        let slave = slave.map_err(failed("opening a terminal"))?;
        // The argument 0 means: never steal the terminal from another session.
        ioctl_in_stub(
            leader,
            stubs,
            &slave,
            &[libc::TIOCSCTTY.into(), 0.into()],
            "acquiring its controlling terminal",
        )?;
        self.controlling.insert(leader, number);
        Ok(())
    }

    /// Restores all terminals, and opens their ends.
    pub fn restore(
        mut self,
        processes: &[ProcessImage],
        descriptors: &TreeDescriptors,
        stubs: &mut Stubs,
    ) -> Result<Opened> {
        let images = &descriptors.terminals;
        let mut numbers = vec![0; images.len()];
        // Terminals with a fixed number come first.
        let (fixed, any): (Vec<usize>, Vec<usize>) =
            (0..images.len()).partition(|&index| images[index].number.is_some());
        for index in fixed.into_iter().chain(any) {
            numbers[index] = self.make(images[index].number)?;
        }
        let mut slaves = Vec::with_capacity(images.len());
        for (image, number) in images.iter().zip(&numbers) {
            slaves.push(self.restore_contents(image, *number)?);
        }
        for process in processes.iter().filter(|process| process.process == process.session) {
            if let Some(terminal) = process.terminal {
                self.control(process.process, terminal.number, stubs)?;
            }
        }
        for process in processes.iter().filter(|process| matches!(process.state, ProcessState::Alive(_))) {
            if process.terminal.is_some() || !self.masters.is_empty() {
                check(process, stubs)?;
            }
        }
        let mut opened = Opened::new();
        for (index, file) in descriptors.files.iter().enumerate() {
            if let Kind::Terminal(end) = file.kind {
                opened.insert(index, self.open(file, end, &numbers, processes, stubs)?);
            }
        }
        for process in processes.iter().filter(|process| process.process == process.session) {
            if let Some(terminal) = process.terminal {
                self.set_foreground(process.process, terminal.number, terminal.foreground, stubs)?;
            }
        }
        for ((image, number), slave) in images.iter().zip(&numbers).zip(&slaves) {
            if let Some(live) = &image.live {
                finish(live, self.master(*number)?, slave).map_err(failed("setting up a terminal"))?;
            }
        }
        Ok(opened)
    }

    /// Restores a terminal's modes and queued data. Returns a descriptor for its slave.
    fn restore_contents(&self, image: &TerminalImage, number: u32) -> Result<OwnedFd> {
        let master = self.master(number)?.as_fd();
        let slave = tty::open_slave(master, libc::O_RDWR | libc::O_NOCTTY | libc::O_NONBLOCK);
        let slave = slave.map_err(failed("opening a terminal"))?;
        if let Some(live) = &image.live {
            let pair = PtyPair { master, slave: slave.as_fd(), modes: live.modes };
            let filled = tty::set_window(master, &live.window).and_then(|()| pair.put(&live.waiting));
            filled.map_err(failed("restoring a terminal's queued data"))?;
        }
        Ok(slave)
    }

    /// Opens or duplicates one end of a terminal.
    fn open(
        &self,
        file: &OpenFile,
        end: TerminalFile,
        numbers: &[u32],
        processes: &[ProcessImage],
        stubs: &mut Stubs,
    ) -> Result<OwnedFd> {
        let number = numbers.get(end.terminal as usize).copied().unwrap_or(u32::MAX);
        let master = self.master(number)?;
        let opened = match end.end {
            TerminalEnd::Master => master.try_clone(),
            TerminalEnd::Slave => tty::open_slave(master.as_fd(), open_flags(file.flags)),
            TerminalEnd::Controlling => {
                let has_it = |process: &&ProcessImage| {
                    let is_alive = matches!(process.state, ProcessState::Alive(_));
                    is_alive && process.terminal.is_some_and(|terminal| terminal.number == number)
                };
                let Some(process) = processes.iter().find(has_it) else {
                    // The terminal was hung up or controls no process. Opening the slave differs from /dev/tty only in
                    // the name.
                    return tty::open_slave(master.as_fd(), open_flags(file.flags))
                        .map_err(failed("opening a terminal"));
                };
                return open_controlling(process.process, file.flags, stubs);
            }
        };
        opened.map_err(failed("opening a terminal"))
    }

    fn set_foreground(&self, leader: u32, number: u32, group: u32, stubs: &mut Stubs) -> Result<()> {
        // A process group without members no longer exists, and its ID may have been reused.
        let group_exists = stubs.inside.proc.stat(Task::Process(group)).is_ok_and(|stat| stat.group == group)
            || stubs
                .numbers()
                .into_iter()
                .any(|process| stubs.inside.proc.stat(Task::Process(process)).is_ok_and(|stat| stat.group == group));
        if !group_exists {
            return Ok(());
        }
        let slave = tty::open_slave(self.master(number)?.as_fd(), libc::O_RDWR | libc::O_NOCTTY);
        let slave = slave.map_err(failed("opening a terminal"))?;
        let mut batch = SyscallBatch::new();
        let group = batch.data(&stubs.number_for(leader, group).to_ne_bytes());
        let descriptor = SyscallInjector::import(stubs, leader, slave.as_fd()).map_err(failed("opening a terminal"))?;
        batch.require(libc::SYS_ioctl, &[descriptor.into(), libc::TIOCSPGRP.into(), group.into()]);
        batch.require(libc::SYS_close, &[descriptor.into()]);
        stubs.get(leader)?.run(&batch, "setting its terminal's foreground process group")?;
        Ok(())
    }
}

/// Has a stub call ioctl(2) on a terminal.
fn ioctl_in_stub(
    process: u32,
    stubs: &mut Stubs,
    slave: &OwnedFd,
    call: &[sys::inject::Argument; 2],
    what: &'static str,
) -> Result<()> {
    let descriptor = SyscallInjector::import(stubs, process, slave.as_fd()).map_err(failed("opening a terminal"))?;
    let mut batch = SyscallBatch::new();
    let done = batch.syscall(libc::SYS_ioctl, &[descriptor.into(), call[0], call[1]]);
    batch.require(libc::SYS_close, &[descriptor.into()]);
    let results = stubs.get(process)?.run(&batch, what)?;
    results.get(done).map_err(|error| Error::process(process, what, error))?;
    Ok(())
}

/// Checks a stub's controlling terminal against the image. A process that had detached from its session's terminal
/// detaches again.
fn check(image: &ProcessImage, stubs: &mut Stubs) -> Result<()> {
    let process = image.process;
    let stat = stubs.inside.proc.stat(Task::Process(process));
    let stat = stat.map_err(|error| Error::process(process, "reading its stat", error))?;
    let has = terminals::number(&stat);
    let wanted = image.terminal.map(|terminal| terminal.number);
    if has == wanted {
        return Ok(());
    }
    if wanted.is_none() && process != image.session {
        let opened = open_controlling(process, libc::O_RDWR, stubs)?;
        return ioctl_in_stub(
            process,
            stubs,
            &opened,
            &[libc::TIOCNOTTY.into(), 0.into()],
            "detaching from its terminal",
        );
    }
    Err(Error::rejected(process, Cause::ChangedDuringCopy { attribute: ProcessAttribute::ControllingTerminal }))
}

/// Has a process open its controlling terminal.
fn open_controlling(process: u32, flags: i32, stubs: &mut Stubs) -> Result<OwnedFd> {
    let mut batch = SyscallBatch::new();
    let path = batch.string(b"/dev/tty");
    let flags = open_flags(flags) | libc::O_CLOEXEC;
    let opened = batch.require(libc::SYS_openat, &[libc::AT_FDCWD.into(), path.into(), flags.into()]);
    let stub = stubs.get(process)?;
    let number = i32::try_from(stub.run(&batch, "opening its terminal")?.raw(opened)).unwrap_or(-1);
    let fetched = sys::process::pidfd_open(stub.pid)
        .and_then(|process| sys::process::pidfd_getfd(process.as_fd(), number))
        .map_err(|error| Error::process(process, "opening its terminal", error))?;
    let mut batch = SyscallBatch::new();
    batch.require(libc::SYS_close, &[number.into()]);
    stub.run(&batch, "opening its terminal")?;
    Ok(fetched)
}

/// Applies the permissions, locks and packet mode, which would have obstructed the earlier steps.
fn finish(live: &LiveTerminal, master: &OwnedFd, slave: &OwnedFd) -> std::io::Result<()> {
    let slave = slave.as_fd();
    fd::set_owner(slave, live.owner.0, live.owner.1)?;
    fd::set_mode(slave, live.mode)?;
    if live.exclusive {
        tty::set_exclusive(slave)?;
    }
    tty::set_packet(master.as_fd(), live.packet)?;
    tty::set_locked(master.as_fd(), live.locked)
}

//! Programs at the ingress hook of traffic control (tc-bpf(8), linux/pkt_cls.h): a device runs them on each packet that
//! it receives, before the network stack sees the packet.
//!
//! The programs of a device run by their priority, lower numbers first, until one decides. A program stays attached when
//! the process that attached it has ended, and goes with its device.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use super::messages::{Attributes, Request, encode_attribute, terminated, word};
use super::{NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, Netlink, absent_is_fine};
use crate::net::ebpf::Classifier;

// linux/pkt_sched.h: the queueing discipline that has the hooks, and its hook for received packets.
const TC_H_CLSACT: u32 = 0xffff_fff1;
const CLSACT_HANDLE: u32 = 0xffff_0000;
const INGRESS: u32 = 0xffff_fff2;
// linux/rtnetlink.h and linux/pkt_cls.h
const TCA_KIND: u16 = 1;
const TCA_OPTIONS: u16 = 2;
const TCA_BPF_FD: u16 = 6;
const TCA_BPF_NAME: u16 = 7;
const TCA_BPF_FLAGS: u16 = 8;
const TCA_BPF_FLAG_ACT_DIRECT: u32 = 1;
/// `ETH_P_ALL`, in network byte order.
const ALL_PROTOCOLS: u32 = 0x0300;
/// One program for each priority.
const HANDLE: u32 = 1;

/// `struct tcmsg`
fn message(device: u32, handle: u32, parent: u32, info: u32) -> [u8; 20] {
    let mut body = [0; 20];
    for (place, field) in body[4..].chunks_exact_mut(4).zip([device, handle, parent, info]) {
        place.copy_from_slice(&field.to_ne_bytes());
    }
    body
}

fn info(priority: u16) -> u32 {
    u32::from(priority) << 16 | ALL_PROTOCOLS
}

impl Netlink {
    /// Gives the device the hooks of traffic control. `false` if it has them already.
    ///
    /// # Errors
    /// The error with which the kernel refuses the request.
    pub fn add_clsact(&mut self, device: u32) -> io::Result<bool> {
        let body = message(device, CLSACT_HANDLE, TC_H_CLSACT, 0);
        let mut request = Request::new(libc::RTM_NEWQDISC, NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL, &body);
        request.attribute(TCA_KIND, b"clsact\0");
        match self.exchange(request, |_, _| {}) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            other => other.map(|()| true),
        }
    }

    /// Removes the hooks, and all programs there. Missing ones are no error.
    ///
    /// # Errors
    /// The error with which the kernel refuses the request.
    pub fn remove_clsact(&mut self, device: u32) -> io::Result<()> {
        let body = message(device, CLSACT_HANDLE, TC_H_CLSACT, 0);
        unknown_is_fine(self.exchange(Request::new(libc::RTM_DELQDISC, NLM_F_ACK, &body), |_, _| {}))
    }

    /// Runs the program on each packet that the device receives, in place of the one that has this priority, if there is
    /// one: no packet goes without. The device must have [hooks](Netlink::add_clsact).
    ///
    /// # Errors
    /// The error with which the kernel refuses the request.
    pub fn attach_classifier(
        &mut self,
        device: u32,
        priority: u16,
        name: &str,
        program: &Classifier,
    ) -> io::Result<()> {
        let body = message(device, HANDLE, INGRESS, info(priority));
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
        let mut request = Request::new(libc::RTM_NEWTFILTER, flags, &body);
        request.attribute(TCA_KIND, b"bpf\0");
        let mut options = encode_attribute(TCA_BPF_FD, &program.as_fd().as_raw_fd().to_ne_bytes());
        options.extend(encode_attribute(TCA_BPF_NAME, &terminated(name)));
        options.extend(encode_attribute(TCA_BPF_FLAGS, &TCA_BPF_FLAG_ACT_DIRECT.to_ne_bytes()));
        request.attribute(TCA_OPTIONS, &options);
        self.exchange(request, |_, _| {})
    }

    /// The names of the programs that the device runs on received packets, with their priorities.
    ///
    /// # Errors
    /// The error with which the kernel refuses the request.
    pub fn classifiers(&mut self, device: u32) -> io::Result<Vec<(u16, String)>> {
        let mut found = Vec::new();
        let request = Request::new(libc::RTM_GETTFILTER, NLM_F_DUMP, &message(device, 0, INGRESS, 0));
        unknown_is_fine(self.exchange(request, |kind, body| {
            if kind == libc::RTM_NEWTFILTER {
                found.extend(parse(body));
            }
        }))?;
        Ok(found)
    }

    /// Ends [`Netlink::attach_classifier`]; a missing program is no error.
    ///
    /// # Errors
    /// The error with which the kernel refuses the request.
    pub fn detach_classifier(&mut self, device: u32, priority: u16) -> io::Result<()> {
        let body = message(device, HANDLE, INGRESS, info(priority));
        let mut request = Request::new(libc::RTM_DELTFILTER, NLM_F_ACK, &body);
        request.attribute(TCA_KIND, b"bpf\0");
        unknown_is_fine(self.exchange(request, |_, _| {}))
    }
}

/// The kernel says EINVAL of what a device without hooks, or without any program of this priority, lacks.
fn unknown_is_fine(result: io::Result<()>) -> io::Result<()> {
    match absent_is_fine(result) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
        other => other,
    }
}

/// Priority and name of a program; `None` for filters of other kinds.
fn parse(body: &[u8]) -> Option<(u16, String)> {
    let priority = u16::try_from(word(body, 16)? >> 16).ok()?;
    let options = Attributes(body.get(20..)?).find(|(kind, _)| *kind == TCA_OPTIONS)?.1;
    let name = Attributes(options).find(|(kind, _)| *kind == TCA_BPF_NAME)?.1;
    Some((priority, String::from_utf8_lossy(name.strip_suffix(&[0]).unwrap_or(name)).into_owned()))
}

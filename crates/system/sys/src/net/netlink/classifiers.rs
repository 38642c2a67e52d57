//! eBPF classifiers at the tc ingress hook (tc-bpf(8), linux/pkt_cls.h), which see each received packet before the
//! network stack does.
//!
//! A device's classifiers run in order of priority, lowest first, until one returns a verdict. A classifier outlives
//! the process that attached it, and is removed with its device.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use super::messages::{Request, encode_attribute, find_attribute, terminated, word};
use super::{NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, Netlink, ignore_absent};
use crate::net::ebpf::Classifier;

// linux/pkt_sched.h: the clsact qdisc and its hooks.
const TC_H_ROOT: u32 = 0xffff_ffff;
const TC_H_CLSACT: u32 = 0xffff_fff1;
const CLSACT_HANDLE: u32 = 0xffff_0000;
const INGRESS: u32 = 0xffff_fff2;
const EGRESS: u32 = 0xffff_fff3;
// linux/rtnetlink.h and linux/pkt_cls.h
const TCA_KIND: u16 = 1;
const TCA_OPTIONS: u16 = 2;
const TCA_BPF_FD: u16 = 6;
const TCA_BPF_NAME: u16 = 7;
const TCA_BPF_FLAGS: u16 = 8;
const TCA_BPF_FLAG_ACT_DIRECT: u32 = 1;
/// `ETH_P_ALL`, in network byte order.
const ALL_PROTOCOLS: u32 = 0x0300;
/// The filter handle. It is constant because each priority has only one program.
const HANDLE: u32 = 1;

/// A hook of the clsact qdisc.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum TcHook {
    /// Received packets.
    Ingress = INGRESS,
    /// Packets that are about to be sent.
    Egress = EGRESS,
}

/// `struct tcmsg`
fn message(device: u32, handle: u32, parent: u32, info: u32) -> [u8; 20] {
    let mut body = [0; 20];
    for (place, field) in body[4..].as_chunks_mut::<4>().0.iter_mut().zip([device, handle, parent, info]) {
        *place = field.to_ne_bytes();
    }
    body
}

fn info(priority: u16) -> u32 {
    u32::from(priority) << 16 | ALL_PROTOCOLS
}

impl Netlink {
    /// Makes a virtual device transmit packets directly, by setting the qdisc `noqueue`.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn remove_root_qdisc(&mut self, device: u32) -> io::Result<()> {
        let body = message(device, 0, TC_H_ROOT, 0);
        let mut request = Request::new(libc::RTM_NEWQDISC, NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE, &body);
        request.attribute(TCA_KIND, b"noqueue\0");
        self.exchange(request, |_, _| {})
    }

    /// The topmost qdiscs that were added to any device: its index, and the word by which tc(8) deletes the qdisc.
    /// Default qdiscs have no handle, and aren't listed.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn added_qdiscs(&mut self) -> io::Result<Vec<(u32, String)>> {
        let added = |body: &[u8]| match (word(body, 4)?, word(body, 8)?, word(body, 12)?) {
            (_, 0, _) => None,
            (device, _, TC_H_ROOT) => Some((device, "root".to_owned())),
            (device, _, TC_H_CLSACT) => Some((device, parse_kind(body)?.1)),
            _ => None,
        };
        let mut found = Vec::new();
        let request = Request::new(libc::RTM_GETQDISC, NLM_F_DUMP, &message(0, 0, 0, 0));
        self.exchange(request, |_, body| found.extend(added(body)))?;
        Ok(found)
    }

    /// Adds the clsact qdisc, which provides the tc hooks, to a device. Returns `false` if it already exists.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn add_clsact(&mut self, device: u32) -> io::Result<bool> {
        let body = message(device, CLSACT_HANDLE, TC_H_CLSACT, 0);
        let mut request = Request::new(libc::RTM_NEWQDISC, NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL, &body);
        request.attribute(TCA_KIND, b"clsact\0");
        match self.exchange(request, |_, _| {}) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            other => other.map(|()| true),
        }
    }

    /// Removes the clsact qdisc with all its programs. A missing qdisc is not an error.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn remove_clsact(&mut self, device: u32) -> io::Result<()> {
        let body = message(device, CLSACT_HANDLE, TC_H_CLSACT, 0);
        ignore_missing_filter(self.exchange(Request::new(libc::RTM_DELQDISC, NLM_F_ACK, &body), |_, _| {}))
    }

    /// Attaches a program to the device's ingress hook, atomically replacing any with this priority. The device must
    /// have the [clsact qdisc](Netlink::add_clsact).
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn attach_classifier(
        &mut self,
        device: u32,
        priority: u16,
        name: &str,
        program: &Classifier,
    ) -> io::Result<()> {
        self.attach_classifier_at(TcHook::Ingress, device, priority, name, program)
    }

    /// Like [`Netlink::attach_classifier`], for either hook.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn attach_classifier_at(
        &mut self,
        hook: TcHook,
        device: u32,
        priority: u16,
        name: &str,
        program: &Classifier,
    ) -> io::Result<()> {
        let body = message(device, HANDLE, hook as u32, info(priority));
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
        let mut request = Request::new(libc::RTM_NEWTFILTER, flags, &body);
        request.attribute(TCA_KIND, b"bpf\0");
        let mut options = encode_attribute(TCA_BPF_FD, &program.as_fd().as_raw_fd().to_ne_bytes());
        options.extend(encode_attribute(TCA_BPF_NAME, &terminated(name)));
        options.extend(encode_attribute(TCA_BPF_FLAGS, &TCA_BPF_FLAG_ACT_DIRECT.to_ne_bytes()));
        request.attribute(TCA_OPTIONS, &options);
        self.exchange(request, |_, _| {})
    }

    /// The priorities and names of the device's ingress programs.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn classifiers(&mut self, device: u32) -> io::Result<Vec<(u16, String)>> {
        let mut found = Vec::new();
        let request = Request::new(libc::RTM_GETTFILTER, NLM_F_DUMP, &message(device, 0, INGRESS, 0));
        ignore_missing_filter(self.exchange(request, |kind, body| {
            if kind == libc::RTM_NEWTFILTER {
                found.extend(parse(body));
            }
        }))?;
        Ok(found)
    }

    /// The priority and kind, such as `bpf` or `flower`, of each of the device's filters at a hook.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn filters(&mut self, hook: TcHook, device: u32) -> io::Result<Vec<(u16, String)>> {
        let mut found = Vec::new();
        let request = Request::new(libc::RTM_GETTFILTER, NLM_F_DUMP, &message(device, 0, hook as u32, 0));
        ignore_missing_filter(self.exchange(request, |_, body| found.extend(parse_kind(body))))?;
        Ok(found)
    }

    /// Detaches the ingress program with this priority; a missing program is not an error.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn detach_classifier(&mut self, device: u32, priority: u16) -> io::Result<()> {
        self.detach_classifier_at(TcHook::Ingress, device, priority)
    }

    pub(crate) fn detach_classifier_at(&mut self, hook: TcHook, device: u32, priority: u16) -> io::Result<()> {
        let body = message(device, HANDLE, hook as u32, info(priority));
        let mut request = Request::new(libc::RTM_DELTFILTER, NLM_F_ACK, &body);
        request.attribute(TCA_KIND, b"bpf\0");
        ignore_missing_filter(self.exchange(request, |_, _| {}))
    }
}

/// Also ignores EINVAL, which the kernel returns if the device has no clsact qdisc or no filter of this priority.
fn ignore_missing_filter(result: io::Result<()>) -> io::Result<()> {
    match ignore_absent(result) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
        other => other,
    }
}

fn parse_kind(body: &[u8]) -> Option<(u16, String)> {
    let priority = u16::try_from(word(body, 16)? >> 16).ok()?;
    let kind = find_attribute(body.get(20..)?, TCA_KIND)?;
    Some((priority, String::from_utf8_lossy(kind.strip_suffix(&[0]).unwrap_or(kind)).into_owned()))
}

/// Priority and name of a program; `None` for filters of other kinds.
fn parse(body: &[u8]) -> Option<(u16, String)> {
    let (priority, _) = parse_kind(body).filter(|(_, kind)| kind == "bpf")?;
    let options = find_attribute(body.get(20..)?, TCA_OPTIONS)?;
    let name = find_attribute(options, TCA_BPF_NAME)?;
    Some((priority, String::from_utf8_lossy(name.strip_suffix(&[0]).unwrap_or(name)).into_owned()))
}

//! Keeps a tc program attached for as long as a value lives: by a tcx link, or before Linux 6.6 by a filter of the clsact qdisc.

use std::io;
use std::ops::Range;

use super::ebpf::{Classifier, Link};
use super::netlink::{Netlink, TcHook};

/// The priorities of these filters.
const PRIORITIES: Range<u16> = 0x6d00..0x6e00;

/// An attached program. It runs after those that were attached to the same hook earlier.
#[derive(Debug)]
#[must_use]
pub struct Attachment(Means);

#[derive(Debug)]
enum Means {
    Link { _link: Link },
    Filter { netlink: Netlink, hook: TcHook, device: u32, priority: u16 },
}

impl Attachment {
    /// Attaches a program to a device of the caller's network namespace.
    ///
    /// # Errors
    /// As bpf(2), or the kernel's netlink error.
    pub fn new(program: &Classifier, hook: TcHook, device: u32) -> io::Result<Attachment> {
        let linked = match hook {
            TcHook::Ingress => program.attach_to_ingress(device),
            TcHook::Egress => program.attach_to_egress(device),
        };
        match linked {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Attachment::filter(program, hook, device),
            linked => Ok(Attachment(Means::Link { _link: linked? })),
        }
    }

    fn filter(program: &Classifier, hook: TcHook, device: u32) -> io::Result<Attachment> {
        let mut netlink = Netlink::open()?;
        netlink.add_clsact(device)?;
        let taken = netlink.filters(hook, device)?.into_iter().map(|(priority, _)| priority);
        let priority = taken.filter(|it| PRIORITIES.contains(it)).max().map_or(PRIORITIES.start, |last| last + 1);
        netlink.attach_classifier_at(hook, device, priority, "migd", program)?;
        Ok(Attachment(Means::Filter { netlink, hook, device, priority }))
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        if let Means::Filter { netlink, hook, device, priority } = &mut self.0 {
            // The device may be gone.
            let _ = netlink.detach_classifier_at(*hook, *device, *priority);
        }
    }
}

/// Whether a device has filters, and all are [`Attachment`]s.
///
/// # Errors
/// The kernel's netlink error.
pub fn has_only_attachments(netlink: &mut Netlink, device: u32) -> io::Result<bool> {
    let filters = [netlink.filters(TcHook::Ingress, device)?, netlink.filters(TcHook::Egress, device)?].concat();
    Ok(!filters.is_empty() && filters.iter().all(|(priority, kind)| PRIORITIES.contains(priority) && kind == "bpf"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bpf_loader;

    #[test]
    fn filters_follow_each_other_and_leave_with_their_values() {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("this test needs root");
        let program = bpf_loader!("tcp_loopback").load().unwrap().classifier("loopback").unwrap();
        let mut netlink = Netlink::open().unwrap();
        let [first, second] = [(); 2].map(|()| Attachment::filter(&program, TcHook::Ingress, 1).unwrap());
        assert!(has_only_attachments(&mut netlink, 1).unwrap());
        drop(first);
        netlink.attach_classifier(1, 7, "other", &program).unwrap();
        assert_eq!(netlink.classifiers(1).unwrap(), [(7, "other".into()), (PRIORITIES.start + 1, "migd".into())]);
        assert!(!has_only_attachments(&mut netlink, 1).unwrap());
        drop(second);
        assert_eq!(netlink.classifiers(1).unwrap().len(), 1);
    }
}

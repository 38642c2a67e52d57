//! The owner's fds that accompany a message to init or to the subreaper.
//!
//! The message names them by their numbers in the owner. They precede it on the same socket as SCM_RIGHTS, each group
//! with [`MARKER`] in the place of a message's length.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd, RawFd};

use serde::Serialize;
use serde::de::DeserializeOwned;
use sys::{libc, socket};

use crate::framing;

/// No message has this length.
const MARKER: [u8; 4] = [0xff; 4];

/// A message that names fds of the owner.
pub(crate) trait NamesDescriptors: Serialize + DeserializeOwned {
    /// Their numbers, once for each use.
    fn descriptors(&self) -> Vec<RawFd>;
}

/// The received fds, each with its number in the owner.
#[derive(Debug)]
pub(crate) struct Attachments(VecDeque<(RawFd, OwnedFd)>);

impl Attachments {
    /// Takes an fd. Fails with `EMFILE` if the kernel dropped any, which it does when the receiver has no room.
    pub fn take(&mut self, number: RawFd) -> io::Result<OwnedFd> {
        let found = self.0.iter().position(|(known, _)| *known == number).and_then(|index| self.0.remove(index));
        found.map(|(_, descriptor)| descriptor).ok_or_else(|| io::Error::from_raw_os_error(libc::EMFILE))
    }
}

/// Sends a message with the fds that it names.
pub(crate) fn send(to: impl AsFd + Write, message: &impl NamesDescriptors) -> io::Result<()> {
    for group in message.descriptors().chunks(socket::SCM_MAX_FD) {
        socket::send_with_descriptors(to.as_fd(), &MARKER, group)?;
    }
    framing::send(to, message)
}

/// Receives a message from [`send`]. `UnexpectedEof` when the other side is gone.
pub(crate) fn receive<T: NamesDescriptors>(from: impl AsFd + Read) -> io::Result<(T, Attachments)> {
    let (mut start, mut received) = ([0; MARKER.len()], Vec::new());
    let length = loop {
        let (length, group) = socket::receive_with_descriptors(from.as_fd(), &mut start)?;
        received.extend(group);
        if start[..length] != MARKER {
            break length;
        }
    };
    let message: T = framing::receive(start[..length].chain(from))?;
    let numbers = message.descriptors();
    if numbers.len() != received.len() {
        received.clear();
    }
    Ok((message, Attachments(numbers.into_iter().zip(received).collect())))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::MetadataExt;
    use std::os::unix::net::UnixStream;

    use super::*;

    impl NamesDescriptors for Vec<RawFd> {
        fn descriptors(&self) -> Vec<RawFd> {
            self.clone()
        }
    }

    #[test]
    fn each_message_gets_its_own_descriptors() {
        let (owner, init) = UnixStream::pair().unwrap();
        let files = [(); 3].map(|()| tempfile::tempfile().unwrap());
        let inode = |file: &File| file.metadata().unwrap().ino();
        let messages = [socket::SCM_MAX_FD + 2, 0, 2].map(|count| Vec::from_iter(files.iter().cycle().take(count)));
        for message in &messages {
            send(&owner, &Vec::from_iter(message.iter().map(|file| file.as_raw_fd()))).unwrap();
        }
        drop(owner);
        for message in &messages {
            let (_, mut attachments) = receive::<Vec<RawFd>>(&init).unwrap();
            for file in message.iter().rev() {
                assert_eq!(inode(&attachments.take(file.as_raw_fd()).unwrap().into()), inode(file));
            }
            assert!(attachments.0.is_empty());
        }
        assert_eq!(receive::<Vec<RawFd>>(&init).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn no_descriptor_is_mistaken_for_a_dropped_one() {
        let (owner, init) = UnixStream::pair().unwrap();
        socket::send_with_descriptors(owner.as_fd(), &MARKER, &[owner.as_raw_fd()]).unwrap();
        framing::send(&owner, &vec![7, 8]).unwrap();
        let (_, mut attachments) = receive::<Vec<RawFd>>(&init).unwrap();
        assert_eq!(attachments.take(7).unwrap_err().raw_os_error(), Some(libc::EMFILE));
    }
}

//! The log service of a node that has its own disk: it serves /dev/log and journald's sockets, and appends each message
//! as a line to /var/log/syslog.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, IoSliceMut, Read, Seek, Write};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};

use anyhow::Context;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};

/// The socket for syslog(3), to which /dev/log is a link.
pub(super) const DEV_LOG: &str = "/run/systemd/journal/dev-log";
/// The socket for journald's native protocol.
const NATIVE: &str = "/run/systemd/journal/socket";
/// The socket for streams of lines, which systemd-cat and services use as their standard output.
const STREAMS: &str = "/run/systemd/journal/stdout";
const LOG: &str = "/var/log/syslog";
/// Longer messages are truncated.
const MESSAGE_MAX_BYTES: usize = 256 << 10;
/// A stream begins with its identifier, its unit, a priority and four flags, each on a line.
const STREAM_HEADER_LINES: usize = 7;

/// Serves the sockets until the process is killed. Prints a line once they exist.
pub(super) fn serve() -> anyhow::Result<()> {
    fs::create_dir_all("/run/systemd/journal")?;
    let (syslog, native, streams) =
        (UnixDatagram::bind(DEV_LOG)?, UnixDatagram::bind(NATIVE)?, UnixListener::bind(STREAMS)?);
    for path in [DEV_LOG, NATIVE, STREAMS] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o666))?;
    }
    File::options().append(true).create(true).open(LOG).with_context(|| format!("can't write {LOG}"))?;
    println!("ready");
    std::thread::spawn(move || serve_datagrams(&syslog, |message| without_priority(message).to_vec()));
    std::thread::spawn(move || serve_datagrams(&native, native_line));
    for stream in streams.incoming().flatten() {
        std::thread::spawn(move || serve_stream(&stream));
    }
    Ok(())
}

fn serve_datagrams(socket: &UnixDatagram, line_of: fn(&[u8]) -> Vec<u8>) -> io::Result<()> {
    let mut buffer = vec![0; MESSAGE_MAX_BYTES];
    loop {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let slices = &mut [IoSliceMut::new(&mut buffer)];
        let mut length =
            rustix::io::retry_on_intr(|| rustix::net::recvmsg(socket, slices, &mut control, RecvFlags::CMSG_CLOEXEC))?
                .bytes;
        // A native message that is too long for a datagram comes in a file.
        if let Some(RecvAncillaryMessage::ScmRights(mut files)) = control.drain().next()
            && let Some(mut file) = files.next().map(File::from)
        {
            length = file.rewind().and_then(|()| file.read(&mut buffer)).unwrap_or(0);
        }
        append(&line_of(&buffer[..length]));
    }
}

fn serve_stream(stream: &UnixStream) -> io::Result<()> {
    stream.shutdown(Shutdown::Write)?;
    let mut reader = BufReader::new(stream);
    let mut lines = std::iter::from_fn(|| {
        let mut line = Vec::new();
        let length = reader.by_ref().take(MESSAGE_MAX_BYTES as u64).read_until(b'\n', &mut line).ok()?;
        (length > 0).then_some(line)
    });
    let identifier = lines.next().unwrap_or_default();
    for line in lines.skip(STREAM_HEADER_LINES - 1) {
        append(&[identifier.trim_ascii_end(), b": ", without_priority(&line)].concat());
    }
    Ok(())
}

/// Opens the log for each line, so that it can be rotated or deleted. A full disk loses the line.
fn append(message: &[u8]) {
    let text = String::from_utf8_lossy(message);
    let line = text.trim_end_matches(['\0', '\n']).replace('\n', "#012") + "\n";
    let _ = File::options().append(true).create(true).open(LOG).and_then(|mut log| log.write_all(line.as_bytes()));
}

/// A message without its leading `<PRIORITY>`.
fn without_priority(message: &[u8]) -> &[u8] {
    let Some(rest) = message.strip_prefix(b"<") else { return message };
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    rest[digits..].strip_prefix(b">").unwrap_or(message)
}

/// The line for a message of journald's native protocol.
fn native_line(mut fields: &[u8]) -> Vec<u8> {
    let (mut identifier, mut message): (&[u8], &[u8]) = (b"journal", b"");
    while let Some((name, value, rest)) = native_field(fields) {
        match name {
            b"SYSLOG_IDENTIFIER" => identifier = value,
            b"MESSAGE" => message = value,
            _ => {}
        }
        fields = rest;
    }
    [identifier, b": ", message].concat()
}

/// Splits off a field: `NAME=VALUE\n`, or `NAME\n`, the value's length in 64 bits, and `VALUE\n`.
fn native_field(fields: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let end = fields.iter().position(|byte| matches!(byte, b'=' | b'\n'))?;
    let (name, rest) = (&fields[..end], &fields[end + 1..]);
    let (length, rest) = if fields[end] == b'=' {
        (rest.iter().position(|byte| *byte == b'\n').unwrap_or(rest.len()), rest)
    } else {
        let (length, rest) = rest.split_first_chunk()?;
        (usize::try_from(u64::from_le_bytes(*length)).ok()?.min(rest.len()), rest)
    };
    Some((name, &rest[..length], rest.get(length + 1..).unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_of_native_fields_are_read() {
        assert_eq!(native_line(b"PRIORITY=6\nMESSAGE=a=b\nSYSLOG_IDENTIFIER=web\n"), b"web: a=b");
        assert_eq!(native_line(b"MESSAGE\n\x03\0\0\0\0\0\0\0a\nb\nPRIORITY=6\n"), b"journal: a\nb");
        assert_eq!(native_line(b"MESSAGE\n\xff\xff\xff\xff\xff\xff\xff\xffab"), b"journal: ab");
    }

    #[test]
    fn only_a_priority_is_removed() {
        assert_eq!(without_priority(b"<13>web: <b>"), b"web: <b>");
        assert_eq!(without_priority(b"<b>"), b"<b>");
    }
}

//! Compression formats. They are detected from the content, because file names and media types are often wrong.
//!
//! A decoder reports the end of its data only after it has verified every checksum and consumed its whole input.

use std::io::{self, BufRead, Read};

use flate2::bufread::GzDecoder;
use lzma_rust2::XzReader;

use crate::fields::invalid_data;

/// The largest window of zstd and dictionary of xz is 2 to this power, in bytes. No level of either program needs more.
const WINDOW_LOG_MAX: u32 = 27;
/// The dictionary, and a margin for the decoder's own state.
const XZ_MEMORY_KIB: u32 = (1 << (WINDOW_LOG_MAX - 10)) + 1024;

/// The format of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// None of the others.
    None,
    /// RFC 1952.
    Gzip,
    /// RFC 8878.
    Zstd,
    /// The .xz file format.
    Xz,
}

impl Compression {
    /// The number of bytes that [`Compression::detect`] needs.
    pub const MAGIC_BYTES: u64 = 6;

    /// The format of a stream that begins with these bytes.
    pub fn detect(start: &[u8]) -> Compression {
        match start {
            [0x1f, 0x8b, 0x08, ..] => Compression::Gzip,
            // The second form is a skippable frame (RFC 8878, section 3.1.2).
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Compression::Zstd,
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Compression::Xz,
            _ => Compression::None,
        }
    }

    /// Decompresses a stream of one or more members, which zeros may follow. Faulty data gives errors of the kind
    /// [`io::ErrorKind::InvalidData`], and so does data that needs a window of over 128 MiB.
    ///
    /// # Errors
    /// Without memory.
    pub fn decoder<'a>(self, input: impl BufRead + 'a) -> io::Result<Box<dyn Read + 'a>> {
        let member = Member::begin(self, Source { input: Box::new(input), failure: None })?;
        Ok(Box::new(Members { compression: self, member: Some(member) }))
    }

    /// Describes an error of this format's decoder.
    fn explain(self, error: &io::Error) -> io::Error {
        let (name, command) = match self {
            Compression::None => ("plain", "cat"),
            Compression::Gzip => ("gzip", "gzip -dc"),
            Compression::Zstd => ("zstd", "zstd -dc --long=31"),
            Compression::Xz => ("xz", "xz -dc"),
        };
        // The errors of zstd differ only in their text.
        invalid_data(if error.kind() == io::ErrorKind::OutOfMemory || error.to_string().contains("too much memory") {
            let limit_mib = 1 << (WINDOW_LOG_MAX - 20);
            format!("the {name} data needs a window of over {limit_mib} MiB; decompress it with `{command}`")
        } else if error.kind() == io::ErrorKind::UnexpectedEof {
            format!("the {name} data is truncated")
        } else {
            format!("the {name} data is damaged ({error})")
        })
    }
}

/// Decodes one member after another. The libraries' own loops refuse the zeros with which bsdtar pads its output.
struct Members<'a> {
    compression: Compression,
    /// `None` after the last one.
    member: Option<Member<'a>>,
}

impl Read for Members<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = self.member.as_mut().filter(|_| !buffer.is_empty()) {
            match member.read(buffer) {
                Ok(0) => {}
                Ok(length) => return Ok(length),
                Err(error) => {
                    return Err(member.source().failure.take().unwrap_or_else(|| self.compression.explain(&error)));
                }
            }
            let input = &mut *member.source().input;
            let is_last = input.fill_buf()?.first().is_none_or(|byte| *byte == 0);
            if is_last && !has_only_zeros(input)? {
                return Err(self.compression.explain(&io::Error::other("other data follows its end")));
            }
            let finished = self.member.take().filter(|_| !is_last);
            self.member = finished.map(|member| Member::begin(self.compression, member.into_source())).transpose()?;
        }
        Ok(0)
    }
}

/// Consumes the input up to its end, unless it has another byte.
fn has_only_zeros(input: &mut dyn BufRead) -> io::Result<bool> {
    loop {
        let length = match input.fill_buf()? {
            [] => return Ok(true),
            data if data.iter().any(|byte| *byte != 0) => return Ok(false),
            zeros => zeros.len(),
        };
        input.consume(length);
    }
}

/// A member of gzip, a frame of zstd, or all streams of xz, whose format allows padding between them.
enum Member<'a> {
    Plain(Source<'a>),
    Gzip(Box<GzDecoder<Source<'a>>>),
    Zstd(Box<zstd::Decoder<'static, Source<'a>>>),
    Xz(Box<XzReader<Source<'a>>>),
}

impl<'a> Member<'a> {
    fn begin(compression: Compression, source: Source<'a>) -> io::Result<Member<'a>> {
        Ok(match compression {
            Compression::None => Member::Plain(source),
            Compression::Gzip => Member::Gzip(Box::new(GzDecoder::new(source))),
            Compression::Zstd => {
                let mut decoder = zstd::Decoder::with_buffer(source)?.single_frame();
                decoder.window_log_max(WINDOW_LOG_MAX)?;
                Member::Zstd(Box::new(decoder))
            }
            Compression::Xz => Member::Xz(Box::new(XzReader::new_mem_limit(source, true, XZ_MEMORY_KIB))),
        })
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Member::Plain(source) => source.read(buffer),
            Member::Gzip(decoder) => decoder.read(buffer),
            Member::Zstd(decoder) => decoder.read(buffer),
            Member::Xz(decoder) => decoder.read(buffer),
        }
    }

    fn source(&mut self) -> &mut Source<'a> {
        match self {
            Member::Plain(source) => source,
            Member::Gzip(decoder) => decoder.get_mut(),
            Member::Zstd(decoder) => decoder.get_mut(),
            Member::Xz(decoder) => decoder.inner_mut(),
        }
    }

    fn into_source(self) -> Source<'a> {
        match self {
            Member::Plain(source) => source,
            Member::Gzip(decoder) => decoder.into_inner(),
            Member::Zstd(decoder) => decoder.finish(),
            Member::Xz(decoder) => decoder.into_inner(),
        }
    }
}

/// A decoder's input. It keeps its own error, so that a broken connection isn't reported as damaged data.
struct Source<'a> {
    input: Box<dyn BufRead + 'a>,
    failure: Option<io::Error>,
}

impl BufRead for Source<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.input.fill_buf().map_err(|error| self.failure.insert(error).kind().into())
    }

    fn consume(&mut self, bytes: usize) {
        self.input.consume(bytes);
    }
}

impl Read for Source<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.input.read(buffer).map_err(|error| self.failure.insert(error).kind().into())
    }
}

//! Reads the files of an initramfs without writing any of them to a disk.
//!
//! An initramfs is a sequence of cpio archives, each of which may be compressed (the kernel's
//! "initramfs buffer format"). The machine's own programs decompress them.

use std::io::{self, BufRead, BufReader, Read};
use std::process::{Command, Stdio};

use rustix::process::{Pid, setpriority_process};
use zeroize::Zeroizing;

/// The magic numbers of the kernel's compression formats, with the programs that decompress them.
const DECOMPRESSORS: [(&[u8], &str); 7] = [
    (b"\x1f\x8b", "gzip"),
    (b"\x28\xb5\x2f\xfd", "zstd"),
    (b"\xfd7zXZ", "xz"),
    (b"\x5d\0\0", "xz"),
    (b"\x02\x21\x4c\x18", "lz4"),
    (b"BZh", "bzip2"),
    (b"\x89LZO", "lzop"),
];
/// The highest nice value.
const LOWEST_PRIORITY: i32 = 19;
/// The start of a cpio header, with or without a checksum.
const CPIO_MAGIC: &[u8] = b"07070";
/// Size in bytes of a cpio header.
const HEADER_BYTES: usize = 110;
/// Maximum size in bytes of a file name in an archive.
const MAX_NAME_BYTES: u64 = 4096;
/// Maximum size in bytes of the decompressed archives of one initramfs.
const MAX_ARCHIVE_BYTES: u64 = 4 << 30;

/// A receiver for the regular files of an initramfs.
pub(in crate::providers::luks2) trait Visitor {
    /// Returns true if the file with this absolute path and size in bytes is to be read.
    fn selects(&self, name: &str, bytes: u64) -> bool;

    /// Receives a selected file. An error ends the reading.
    fn visit(&mut self, name: String, content: Zeroizing<Vec<u8>>) -> io::Result<()>;
}

/// Returns true if data with this start may be an initramfs.
pub(super) fn has_magic(start: &[u8]) -> bool {
    start.starts_with(CPIO_MAGIC) || decompressor(start).is_some()
}

fn decompressor(start: &[u8]) -> Option<&'static str> {
    DECOMPRESSORS.iter().find(|(magic, _)| start.starts_with(magic)).map(|(_, program)| *program)
}

/// Returns the error for data that does not have the expected format.
pub(super) fn malformed(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem.to_owned())
}

/// Passes the files of an initramfs to the visitor. Returns false if the data contains no archive.
///
/// # Errors
/// Fails unless every byte after the first archive was understood.
pub(in crate::providers::luks2) fn read(
    image: impl Read + Send,
    visitor: &mut impl Visitor,
) -> io::Result<bool> {
    let mut image = BufReader::new(image);
    let (has_plain, start) = read_archives(&mut image, visitor)?;
    let (has_compressed, rest) = match decompressor(&start) {
        Some(program) => read_compressed(program, start.as_slice().chain(image), visitor)?,
        None => (false, start),
    };

    let has_archive = has_plain || has_compressed;
    if has_archive && !rest.is_empty() {
        return Err(malformed("a part of it has an unknown format"));
    }
    Ok(has_archive)
}

fn read_compressed(
    program: &str,
    mut compressed: impl Read + Send,
    visitor: &mut impl Visitor,
) -> io::Result<(bool, Vec<u8>)> {
    let mut command = Command::new(program);
    command.arg("-dc").env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let not_started = |error| io::Error::other(format!("{program} cannot be started: {error}"));
    let mut child = command.spawn().map_err(not_started)?;

    // The program has no input yet. The search is valid at any priority.
    if let Err(error) = setpriority_process(Some(Pid::from_child(&child)), LOWEST_PRIORITY) {
        tracing::debug!(%error, program, "the priority of a decompression can't be lowered");
    }

    let pipes = child.stdin.take().zip(child.stdout.take());
    let (mut input, output) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
    std::thread::scope(|scope| {
        let feeder = scope.spawn(move || io::copy(&mut compressed, &mut input));
        // Dropping the reader closes the pipe, which ends the program and therefore the feeder.
        let read = read_archives(&mut BufReader::new(output.take(MAX_ARCHIVE_BYTES)), visitor);
        let is_complete = child.wait()?.success() && feeder.join().is_ok_and(|fed| fed.is_ok());

        let (has_archive, rest) = read?;
        if rest.is_empty() && !is_complete {
            return Err(malformed(&format!("{program} could not decompress all of it")));
        }
        Ok((has_archive, rest))
    })
}

/// Reads uncompressed archives. Returns whether there was one, and the first bytes of any other
/// data that follows.
fn read_archives(
    data: &mut impl BufRead,
    visitor: &mut impl Visitor,
) -> io::Result<(bool, Vec<u8>)> {
    let mut has_archive = false;
    loop {
        skip_padding(data)?;

        let mut header = Vec::with_capacity(HEADER_BYTES);
        data.by_ref().take(HEADER_BYTES as u64).read_to_end(&mut header)?;
        if !header.starts_with(CPIO_MAGIC) {
            return Ok((has_archive, header));
        }

        has_archive = true;
        read_entry(&header, data, visitor)?;
    }
}

fn skip_padding(data: &mut impl BufRead) -> io::Result<()> {
    loop {
        let zeros = data.fill_buf()?.iter().take_while(|byte| **byte == 0).count();
        if zeros == 0 {
            return Ok(());
        }
        data.consume(zeros);
    }
}

fn read_entry(
    header: &[u8],
    data: &mut impl BufRead,
    visitor: &mut impl Visitor,
) -> io::Result<()> {
    let damaged = || malformed("an archive in it is damaged");
    // The magic number has six characters, and each field eight hexadecimal digits.
    let field = |index: usize| {
        let digits = header.get(6..).and_then(|fields| fields.chunks_exact(8).nth(index));
        let digits = digits.and_then(|digits| std::str::from_utf8(digits).ok());
        digits.and_then(|digits| u64::from_str_radix(digits, 16).ok()).ok_or_else(damaged)
    };

    let mode = field(1)?;
    let bytes = field(6)?;
    let name_bytes = field(11)?;
    if name_bytes > MAX_NAME_BYTES {
        return Err(damaged());
    }

    let padded = (HEADER_BYTES as u64 + name_bytes).next_multiple_of(4) - HEADER_BYTES as u64;
    let name = read_exactly(data, padded)?;
    let name = String::from_utf8_lossy(&name);
    let name = name.trim_end_matches('\0').trim_start_matches("./").trim_start_matches('/');
    let name = format!("/{name}");

    let is_regular = mode & 0o170_000 == 0o100_000;
    if is_regular && bytes > 0 && visitor.selects(&name, bytes) {
        return visitor.visit(name, read_exactly(data, bytes)?);
    }

    let skipped = io::copy(&mut data.by_ref().take(bytes), &mut io::sink())?;
    if skipped == bytes { Ok(()) } else { Err(damaged()) }
}

/// Reads a number of bytes, which the caller has limited.
pub(super) fn read_exactly(data: &mut impl Read, bytes: u64) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut content = Zeroizing::new(vec![0; usize::try_from(bytes).map_err(io::Error::other)?]);
    match data.read_exact(&mut content) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(malformed("it is cut off"))
        }
        read => read.map(|()| content),
    }
}

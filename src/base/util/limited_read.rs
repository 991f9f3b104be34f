//! Reads of files and of standard input that stop at a limit, and name it in their error.

use std::fs::File;
use std::io::{self, BufRead, Read};
use std::path::Path;

/// Limit on a file with settings, a password or a key.
pub const MAX_SMALL_FILE_BYTES: usize = 1 << 20;
/// Limit on a line that a user types.
const MAX_LINE_BYTES: usize = 64 << 10;

fn check_length(length: usize, max_bytes: usize) -> io::Result<()> {
    if length <= max_bytes {
        return Ok(());
    }
    let (count, unit) =
        if max_bytes >= 1 << 20 { (max_bytes >> 20, "MiB") } else { (max_bytes >> 10, "KiB") };
    Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it exceeds the limit of {count} {unit}")))
}

fn decode(bytes: Vec<u8>) -> io::Result<String> {
    String::from_utf8(bytes)
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "stream did not contain valid UTF-8"))
}

pub fn bytes(input: impl Read, max_bytes: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    check_length(input.take(max_bytes as u64 + 1).read_to_end(&mut bytes)?, max_bytes)?;
    Ok(bytes)
}

pub fn text(input: impl Read, max_bytes: usize) -> io::Result<String> {
    decode(bytes(input, max_bytes)?)
}

pub fn file(path: impl AsRef<Path>, max_bytes: usize) -> io::Result<Vec<u8>> {
    bytes(File::open(path)?, max_bytes)
}

pub fn text_file(path: impl AsRef<Path>, max_bytes: usize) -> io::Result<String> {
    decode(file(path, max_bytes)?)
}

/// Returns the next line with its line feed. It is empty at the end of the input.
pub fn line(input: impl BufRead) -> io::Result<String> {
    let mut bytes = Vec::new();
    check_length(input.take(MAX_LINE_BYTES as u64 + 1).read_until(b'\n', &mut bytes)?, MAX_LINE_BYTES)?;
    decode(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_input_is_refused_with_its_limit() {
        assert_eq!(bytes(io::repeat(0).take(2 << 20), 2 << 20).unwrap().len(), 2 << 20);
        assert_eq!(file("/dev/zero", 2 << 20).unwrap_err().to_string(), "it exceeds the limit of 2 MiB");
        let endless = io::BufReader::new(io::repeat(b'y'));
        assert_eq!(line(endless).unwrap_err().to_string(), "it exceeds the limit of 64 KiB");
        assert_eq!(line(&b"yes\nno"[..]).unwrap(), "yes\n");
    }
}

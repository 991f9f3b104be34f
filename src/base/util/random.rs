//! Cryptographically secure random numbers from getrandom(2).

use std::io;

use rustix::io::retry_on_intr;
use rustix::rand::{GetRandomFlags, getrandom};

/// Fills `buffer` with random bytes. Early in a boot, blocks until the kernel has gathered enough entropy.
pub fn fill(buffer: &mut [u8]) -> io::Result<()> {
    let mut filled = 0;
    while filled < buffer.len() {
        filled += retry_on_intr(|| getrandom(&mut buffer[filled..], GetRandomFlags::empty()))?;
    }
    Ok(())
}

pub fn u64() -> io::Result<u64> {
    let mut bytes = [0; 8];
    fill(&mut bytes)?;
    Ok(u64::from_ne_bytes(bytes))
}

pub fn u32() -> io::Result<u32> {
    u64().map(|number| number as u32)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_whole_buffer_is_filled() {
        let mut buffer = [0; 4096];
        super::fill(&mut buffer).unwrap();
        assert!(buffer.chunks(16).all(|chunk| chunk != [0; 16]));
        assert_ne!(super::u64().unwrap(), super::u64().unwrap());
    }
}

//! Framing of snapshots and backups: a length, a CRC-32, then the payload.

pub const FRAME_HEADER_BYTES: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    /// Payload size in bytes.
    pub length: usize,
    crc: u32,
}

impl FrameHeader {
    /// Encodes the header for the payload `bytes`; `None` if the length exceeds 32 bits.
    pub fn encode(bytes: &[u8]) -> Option<[u8; FRAME_HEADER_BYTES]> {
        let length = u32::try_from(bytes.len()).ok()?.to_le_bytes();
        let crc = crc32fast::hash(bytes).to_le_bytes();
        let mut head = [0; FRAME_HEADER_BYTES];
        head[..4].copy_from_slice(&length);
        head[4..].copy_from_slice(&crc);
        Some(head)
    }

    pub fn parse(head: [u8; FRAME_HEADER_BYTES]) -> Self {
        let [a, b, c, d, crc @ ..] = head;
        Self { length: u32::from_le_bytes([a, b, c, d]) as usize, crc: u32::from_le_bytes(crc) }
    }

    /// Whether `bytes` have this header's length and CRC.
    pub fn matches(self, bytes: &[u8]) -> bool {
        bytes.len() == self.length && crc32fast::hash(bytes) == self.crc
    }
}

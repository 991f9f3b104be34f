//! Repairs the invalid `:authority` header that etcd's Go clients 3.4 and 3.5.0 send.
//!
//! Client 3.4 sends a whole URL as the authority when it calls one particular endpoint, as `etcdctl endpoint status`
//! does. etcd accepts this, but Muster's HTTP/2 library resets the stream. This module therefore changes `://` to
//! `B--`. Both strings have the same length, also when Huffman-coded, so frames and HPACK tables keep their sizes (RFC
//! 7541).
//!
//! Client 3.5.0 sends the endpoint list `#initially=[URL;URL]` as the authority of every call. This module overwrites
//! each byte of it with an `X`. If the value is Huffman-coded, the server's HPACK table entry becomes smaller than the
//! client's. That is harmless: the server only evicts entries later.
//!
//! Client 3.5.0 repeats the value whenever its HPACK table has evicted it, so all of its requests are scanned. For
//! other clients, only the first request of a connection is scanned. The server never uses the authority.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const HTTP2_PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
/// HTTP/2's default maximum frame size. At most one frame is buffered while the `:authority` header is repaired.
const MAX_FRAME_BYTES: usize = 16 << 10;
const HEADERS_FRAME_TYPE: u8 = 1;

/// Huffman codes of `http` and `https`, with their lengths in bits.
const SCHEME_HUFFMAN_CODES: [(u64, u32); 2] = [(0x27_4a6b, 22), (0x4e9_4d68, 27)];
/// HPACK Huffman code of `://`.
const SCHEME_SEPARATOR_HUFFMAN_CODE: u64 = 0x5_c618;
/// HPACK Huffman code of `B--`, which replaces `://` and has the same length.
const SEPARATOR_REPLACEMENT_HUFFMAN_CODE: u64 = 0x5_d596;
const SCHEME_SEPARATOR_HUFFMAN_BITS: u32 = 19;
/// Huffman code of `X`, which fills exactly one byte.
const LETTER_X_HUFFMAN_CODE: u8 = 0xfc;

/// Socket wrapper that repairs an invalid HTTP/2 `:authority` header and leaves all other data unchanged.
pub(crate) struct AuthorityHeaderRewriter<S> {
    socket: S,
    held: Vec<u8>,
    /// Number of upcoming input bytes that need no further scanning. The next HTTP/2 frame starts after them.
    checked: usize,
    is_done: bool,
    /// Whether the `:authority` header of every request is checked, instead of only the first request's. Set once the
    /// client has sent a list of endpoints in that header, as etcd's Go client 3.5.0 does.
    checks_all_requests: bool,
}

impl<S> AuthorityHeaderRewriter<S> {
    pub(crate) fn new(socket: S) -> Self {
        Self {
            socket,
            held: Vec::new(),
            checked: HTTP2_PREFACE_BYTES,
            is_done: false,
            checks_all_requests: false,
        }
    }

    fn scan_buffered_frames(&mut self) {
        while !self.is_done {
            let Some(&[a, b, c, kind, ..]) = self.held.get(self.checked..) else { return };
            let length = u32::from_be_bytes([0, a, b, c]) as usize;
            let start = self.checked + FRAME_HEADER_BYTES;
            self.is_done = length > MAX_FRAME_BYTES;
            let Some(payload) = self.held.get_mut(start..start + length) else { return };
            if kind == HEADERS_FRAME_TYPE {
                if let Some((value, is_huffman_coded)) = find_authority(payload) {
                    self.checks_all_requests |= overwrite_endpoint_list(value, is_huffman_coded);
                    replace_scheme_separator(value, is_huffman_coded);
                }
                self.is_done = !self.checks_all_requests;
            }
            self.checked = start + length;
        }
    }
}

/// Returns the `:authority` value in an HPACK header block, and whether it is Huffman-coded. Supports only the header
/// order of Go clients, which send method, scheme and path first.
fn find_authority(block: &mut [u8]) -> Option<(&mut [u8], bool)> {
    let mut position = 0;
    loop {
        let (kind, prefix) = (*block.get(position)?, *block.get(position + 1)?);
        let (start, length) = (position + 2, usize::from(prefix & 0x7f));
        match kind {
            // An indexed HPACK header. An index of 127 or more takes a second byte.
            0x80..=0xfe => position += 1,
            0xff if prefix < 0x80 => position += 2,
            // A literal `:path` header. Longer values, whose length takes several bytes, are not supported.
            0x44 | 0x45 if length < 0x7f => position = start + length,
            // A literal `:authority` header.
            0x41 => {
                // Decode the length (RFC 7541, 5.1). Any length that fits in a frame needs at most two more bytes.
                let (start, length) = match (length, block.get(start..)?) {
                    (..0x7f, _) => (start, length),
                    (_, &[low @ ..0x80, ..]) => (start + 1, length + usize::from(low)),
                    (_, &[low, high @ ..0x80, ..]) => {
                        (start + 2, length + usize::from(low & 0x7f) + (usize::from(high) << 7))
                    }
                    _ => return None,
                };
                return Some((block.get_mut(start..start + length)?, prefix & 0x80 != 0));
            }
            _ => return None,
        }
    }
}

/// Overwrites the `:authority` value with `X` characters if it starts with `#`, which marks a list of endpoints.
/// Returns whether the value was overwritten.
fn overwrite_endpoint_list(value: &mut [u8], is_huffman_coded: bool) -> bool {
    match (is_huffman_coded, &*value) {
        (false, [b'#', ..]) => value.fill(b'X'),
        // The Huffman code of `#` is 0xffa.
        (true, [0xff, 0xa0..=0xaf, ..]) => value.fill(LETTER_X_HUFFMAN_CODE),
        _ => return false,
    }
    true
}

fn replace_scheme_separator(value: &mut [u8], is_huffman_coded: bool) {
    if !is_huffman_coded {
        if let Some(prefix) =
            ["http://", "https://"].iter().find(|prefix| value.starts_with(prefix.as_bytes()))
        {
            value[prefix.len() - 3..prefix.len()].copy_from_slice(b"B--");
        }
        return;
    }
    let Some(start) = value.first_chunk_mut::<8>() else { return };
    let bits = u64::from_be_bytes(*start);
    for (scheme, scheme_bits) in SCHEME_HUFFMAN_CODES {
        let shift = u64::BITS - scheme_bits - SCHEME_SEPARATOR_HUFFMAN_BITS;
        if bits >> shift == (scheme << SCHEME_SEPARATOR_HUFFMAN_BITS) | SCHEME_SEPARATOR_HUFFMAN_CODE {
            *start = (bits ^ ((SCHEME_SEPARATOR_HUFFMAN_CODE ^ SEPARATOR_REPLACEMENT_HUFFMAN_CODE) << shift))
                .to_be_bytes();
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityHeaderRewriter<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            let available = if this.is_done { this.held.len() } else { this.checked.min(this.held.len()) };
            if available > 0 {
                let count = available.min(out.remaining());
                out.put_slice(&this.held[..count]);
                (this.held, this.checked) = (this.held.split_off(count), this.checked.saturating_sub(count));
                return Poll::Ready(Ok(()));
            }
            if this.is_done {
                return Pin::new(&mut this.socket).poll_read(context, out);
            }
            let mut chunk = [0; 1024];
            let mut chunk = ReadBuf::new(&mut chunk);
            ready!(Pin::new(&mut this.socket).poll_read(context, &mut chunk))?;
            this.is_done = chunk.filled().is_empty();
            this.held.extend_from_slice(chunk.filled());
            this.scan_buffered_frames();
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthorityHeaderRewriter<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    /// Returns a preface, a SETTINGS frame, a HEADERS frame with `authority`, and the start of another frame.
    fn connection(authority: &[u8], huffman_flag: u8) -> Vec<u8> {
        let block =
            [&[0x83, 0x86, 0x45, 2, b'/', b'a', 0x41, authority.len() as u8 | huffman_flag], authority]
                .concat();
        let frames = [0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, block.len() as u8, 1, 4, 0, 0, 0, 1];
        [&[b'P'; HTTP2_PREFACE_BYTES][..], &frames, &block, b"http://"].concat()
    }

    #[tokio::test]
    async fn only_a_url_in_the_first_authority_changes_wherever_the_input_is_split() {
        // The start of `https://www.example.com` in RFC 7541, C.6.1.
        let coded = [0x9d, 0x29, 0xad, 0x17, 0x18, 0x63, 0xc7, 0x8f];
        let repaired = [0x9d, 0x29, 0xad, 0x17, 0x56, 0x5b, 0xc7, 0x8f];
        for (sent, expected) in [
            (connection(b"http://a:1", 0), connection(b"httpB--a:1", 0)),
            (connection(b"http:2379", 0), connection(b"http:2379", 0)),
            (connection(b"#initially=[a:1]", 0), connection(&[b'X'; 16], 0)),
            (connection(&[0xff, 0xa3, 0x54], 0x80), connection(&[LETTER_X_HUFFMAN_CODE; 3], 0x80)),
            (connection(&coded, 0x80), connection(&repaired, 0x80)),
        ] {
            for split in 0..sent.len() {
                let mut received = Vec::new();
                let mut socket = AuthorityHeaderRewriter::new(sent[..split].chain(&sent[split..]));
                socket.read_to_end(&mut received).await.unwrap();
                assert_eq!(received, expected, "split at {split}");
            }
        }
    }

    #[tokio::test]
    async fn an_endpoint_list_is_overwritten_again_in_a_later_request() {
        let two_requests = |authority: &[u8; 130]| {
            // The path is entry 128 of the header table, and the authority's length is 127 + 3.
            let frame =
                [&[0, 0, 137, 1, 4, 0, 0, 0, 1, 0x83, 0x86, 0xff, 1, 0x41, 0x7f, 3][..], authority].concat();
            [&[b'P'; HTTP2_PREFACE_BYTES][..], &frame, &frame].concat()
        };
        let (sent, mut received) = (two_requests(&[b'#'; 130]), Vec::new());
        AuthorityHeaderRewriter::new(sent.as_slice()).read_to_end(&mut received).await.unwrap();
        assert_eq!(received, two_requests(&[b'X'; 130]));
    }
}

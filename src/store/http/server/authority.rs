//! Masks an invalid `:authority` header, which etcd accepts and for which Muster's HTTP/2 library resets the stream.
//!
//! gRPC clients put their target there: a URL (etcd's Go client 3.4), `#initially=[URL;URL]` (3.5.0), or a list of
//! addresses (gRPC's C library). A client repeats the value whenever its HPACK table has evicted it, so every request is
//! checked.
//!
//! Each byte of the value becomes an `X`, so frames keep their lengths. If the value is Huffman-coded, the server's HPACK
//! table entry becomes smaller than the client's, provided that the coding saved bytes. That is harmless: the server only
//! evicts entries later (RFC 7541). An empty value, and one beyond the request's first frame, stay as they are.

use std::borrow::Cow;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use hyper::http::uri::Authority;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::target::HTTP2_PREFACE;

const FRAME_HEADER_BYTES: usize = 9;
/// HTTP/2's default maximum frame size. The library closes the connection at a larger frame.
const MAX_FRAME_BYTES: usize = 16 << 10;
const HEADERS_FRAME_TYPE: u8 = 1;
const PADDED_FLAG: u8 = 0x08;
const PRIORITY_FLAG: u8 = 0x20;

/// Index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;

/// The characters whose Huffman codes have 5, 6, … 13 bits, in the order of their codes (RFC 7541, appendix B). No valid
/// authority has a character with a longer code.
const HUFFMAN_CHARACTERS: [&[u8]; 9] = [
    b"012aceiost",
    b" %-./3456789=A_bdfghlmnpru",
    b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    b"&*,;XZ",
    b"",
    b"!\"()?",
    b"'+|",
    b"#>",
    b"\0$@[]~",
];
const MIN_HUFFMAN_CODE_BITS: usize = 5;
/// Huffman code of `X`, which fills exactly one byte.
const LETTER_X_HUFFMAN_CODE: u8 = 0xfc;

/// Socket wrapper that masks invalid `:authority` headers and leaves all other data unchanged.
pub(crate) struct AuthorityHeaderRewriter<S> {
    socket: S,
    /// Number of upcoming input bytes that need no scan. The next frame starts after them.
    skipped_bytes: usize,
    /// Input that was held back because it ended within a frame's header or within a HEADERS frame.
    held: Vec<u8>,
    /// Number of bytes at the start of `held` that have been scanned since.
    scanned_bytes: usize,
}

impl<S> AuthorityHeaderRewriter<S> {
    pub(crate) fn new(socket: S) -> Self {
        Self { socket, skipped_bytes: HTTP2_PREFACE.len(), held: Vec::new(), scanned_bytes: 0 }
    }
}

/// Masks the invalid authorities in `input`, whose first frame starts after `skipped_bytes`. Returns how many bytes are
/// done; the rest must be scanned again with more input.
fn scan_frames(input: &mut [u8], skipped_bytes: &mut usize) -> usize {
    let mut position = *skipped_bytes;
    while let Some(&[a, b, c, kind, flags, ..]) = input.get(position..) {
        let length = u32::from_be_bytes([0, a, b, c]) as usize;
        let payload = position + FRAME_HEADER_BYTES..position + FRAME_HEADER_BYTES + length;
        if kind == HEADERS_FRAME_TYPE && length <= MAX_FRAME_BYTES {
            let Some(payload) = input.get_mut(payload.clone()) else { break };
            mask_invalid_authority(payload, flags);
        }
        position = payload.end;
    }
    *skipped_bytes = position.saturating_sub(input.len());
    position.min(input.len())
}

fn mask_invalid_authority(payload: &mut [u8], flags: u8) {
    let position = usize::from(flags & PADDED_FLAG != 0) + 5 * usize::from(flags & PRIORITY_FLAG != 0);
    let Some(value) = (HeaderBlockReader { payload, position }).find_authority() else { return };
    if value.decode(payload).is_none_or(|text| Authority::try_from(&*text).is_err()) {
        payload[value.span].fill(if value.is_huffman_coded { LETTER_X_HUFFMAN_CODE } else { b'X' });
    }
}

/// A literal name or value in a HEADERS frame.
struct HpackString {
    span: Range<usize>,
    is_huffman_coded: bool,
}

impl HpackString {
    /// Returns `None` if the string has a character that is not in [`HUFFMAN_CHARACTERS`].
    fn decode<'a>(&self, payload: &'a [u8]) -> Option<Cow<'a, [u8]>> {
        let bytes = &payload[self.span.clone()];
        if !self.is_huffman_coded {
            return Some(bytes.into());
        }
        // The code is canonical: `offset` counts the codes of the current length that come before the bits read so far.
        let (mut text, mut offset, mut bits) = (Vec::new(), 0, 0_usize);
        for bit in bytes.iter().flat_map(|byte| (0..8).rev().map(move |shift| (byte >> shift) & 1)) {
            (offset, bits) = (offset * 2 + usize::from(bit), bits + 1);
            let Some(extra_bits) = bits.checked_sub(MIN_HUFFMAN_CODE_BITS) else { continue };
            let characters = HUFFMAN_CHARACTERS.get(extra_bits)?;
            match characters.get(offset) {
                Some(character) => {
                    text.push(*character);
                    (offset, bits) = (0, 0);
                }
                None => offset -= characters.len(),
            }
        }
        Some(text.into())
    }
}

/// Reads the representations of HPACK (RFC 7541, 5 and 6). Each method returns `None` at the end of the frame.
struct HeaderBlockReader<'a> {
    payload: &'a [u8],
    position: usize,
}

impl HeaderBlockReader<'_> {
    /// Returns the literal value of `:authority`. A value from the HPACK table was checked when it was added.
    fn find_authority(&mut self) -> Option<HpackString> {
        loop {
            let name_index = match self.payload.get(self.position)? {
                // An indexed field, or a new size of the table.
                first @ (0x80.. | 0x20..0x40) => {
                    self.integer(if *first >= 0x80 { 7 } else { 5 })?;
                    continue;
                }
                0x40.. => self.integer(6)?,
                _ => self.integer(4)?,
            };
            let is_authority = match name_index {
                0 => self.string()?.decode(self.payload).is_some_and(|name| *name == *b":authority"),
                index => index == AUTHORITY_INDEX,
            };
            let value = self.string()?;
            if is_authority {
                return Some(value);
            }
        }
    }

    fn string(&mut self) -> Option<HpackString> {
        let is_huffman_coded = *self.payload.get(self.position)? >= 0x80;
        let length = self.integer(7)?;
        let span = self.position..self.position + length;
        self.position = span.end;
        (span.end <= self.payload.len()).then_some(HpackString { span, is_huffman_coded })
    }

    fn integer(&mut self, prefix_bits: u32) -> Option<usize> {
        let max_prefix = (1 << prefix_bits) - 1;
        let mut value = self.byte()? & max_prefix;
        if value < max_prefix {
            return Some(value);
        }
        // The library accepts at most four more bytes.
        for shift in [0, 7, 14, 21] {
            let byte = self.byte()?;
            value += (byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    fn byte(&mut self) -> Option<usize> {
        self.position += 1;
        self.payload.get(self.position - 1).map(|byte| usize::from(*byte))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityHeaderRewriter<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (this, start) = (self.get_mut(), out.filled().len());
        while this.scanned_bytes == 0 {
            ready!(Pin::new(&mut this.socket).poll_read(context, out))?;
            let input = &mut out.filled_mut()[start..];
            if input.is_empty() {
                return Poll::Ready(Ok(()));
            }
            let done = if this.held.is_empty() { scan_frames(input, &mut this.skipped_bytes) } else { 0 };
            this.held.extend_from_slice(&input[done..]);
            out.set_filled(start + done);
            if done > 0 {
                return Poll::Ready(Ok(()));
            }
            this.scanned_bytes = scan_frames(&mut this.held, &mut this.skipped_bytes);
        }
        let count = this.scanned_bytes.min(out.remaining());
        out.put_slice(&this.held[..count]);
        (this.held, this.scanned_bytes) = (this.held.split_off(count), this.scanned_bytes - count);
        Poll::Ready(Ok(()))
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
    use futures_util::FutureExt;
    use proptest::prelude::*;
    use tokio::io::AsyncReadExt;

    use super::*;
    use crate::http::fuzz::mask_authorities;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// Returns a connection that sends `authority` in each form that HPACK has. Its DATA frames look like headers.
    fn connection(authority: &[u8], huffman_flag: u8) -> Vec<u8> {
        let length = match authority.len().checked_sub(127) {
            None => vec![authority.len() as u8 | huffman_flag],
            Some(rest) => vec![127 | huffman_flag, rest as u8],
        };
        let forms: [(u8, &[u8]); 6] = [
            // Go: method, scheme, a path from entry 128 of the table, and an indexed name.
            (0, b"\x83\x86\xff\x01\x41"),
            // gRPC's C library: literal names.
            (0, b"\x40\x05:path\x02/a\x40\x0a:authority"),
            (0, b"\x00\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f"),
            (0, b"\x3f\xe1\x1f\x04\x02/a\x11"),
            (PADDED_FLAG, b"\x00\x01"),
            (PADDED_FLAG | PRIORITY_FLAG, b"\x00\x00\x00\x00\x00\x41\x41"),
        ];
        let requests = forms.iter().flat_map(|(flags, start)| {
            let headers = frame(HEADERS_FRAME_TYPE, *flags, &[start, &length[..], authority].concat());
            [headers, frame(0, 0, b"\x41\x03a,/")].concat()
        });
        HTTP2_PREFACE.iter().copied().chain(requests).collect()
    }

    #[test]
    fn only_invalid_authorities_change_wherever_the_input_is_split() {
        // `www.example.com` and `https://www.example.com` from RFC 7541, C.4.1 and C.6.1.
        let host = b"\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";
        let url = b"\x9d\x29\xad\x17\x18\x63\xc7\x8f\x0b\x97\xc8\xe9\xae\x82\xae\x43\xd3";
        let long_list = "10.0.0.1:2379,".repeat(10);
        for (sent, huffman_flag, mask) in [
            (&b"[fd00::1]:2379"[..], 0, None),
            (host, 0x80, None),
            (b"http://a:1", 0, Some(b'X')),
            (b"#initially=[a:1]", 0, Some(b'X')),
            (long_list.as_bytes(), 0, Some(b'X')),
            (url, 0x80, Some(LETTER_X_HUFFMAN_CODE)),
        ] {
            let expected =
                connection(&mask.map_or(sent.to_vec(), |mask| vec![mask; sent.len()]), huffman_flag);
            let sent = connection(sent, huffman_flag);
            for chunk_bytes in 1..=sent.len() {
                assert_eq!(mask_authorities(&sent, chunk_bytes), expected, "chunks of {chunk_bytes}");
            }
        }
    }

    /// Returns what the HTTP/2 library sends for a request to `authority`. It Huffman-codes every value.
    async fn encoded_request(authority: &str) -> Vec<u8> {
        let (client, mut server) = tokio::io::duplex(1 << 16);
        let (mut requests, connection) = h2::client::handshake(client).await.unwrap();
        let request = hyper::Request::get(format!("http://{authority}/")).body(()).unwrap();
        let _response = requests.send_request(request, true).unwrap();
        let mut sent = Vec::with_capacity(1 << 16);
        let mut connection = std::pin::pin!(connection);
        assert!(connection.as_mut().now_or_never().is_none());
        server.read_buf(&mut sent).await.unwrap();
        sent
    }

    proptest! {
        #[test]
        fn valid_authorities_are_decoded_as_the_library_encodes_them(
            authority in "([-a-zA-Z0-9._~!$&'()*+,;=%]+@)?([-a-zA-Z0-9._~]{1,40}|\\[f::1\\])(:[0-9]{1,4})?",
        ) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let sent = runtime.block_on(encoded_request(&authority));
            // A SETTINGS frame follows the preface.
            let settings = &sent[HTTP2_PREFACE.len()..];
            let payload = &settings[usize::from(settings[2]) + 2 * FRAME_HEADER_BYTES..];
            let value = HeaderBlockReader { payload, position: 0 }.find_authority().unwrap();
            prop_assert!(value.is_huffman_coded);
            prop_assert_eq!(value.decode(payload).unwrap(), authority.as_bytes());
        }
    }
}

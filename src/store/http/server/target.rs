//! Makes hyper accept the same request targets as Go's HTTP server. Hyper rejects some bytes that Go allows, and drops
//! everything after `#`. This module percent-encodes those bytes before hyper reads them.
//!
//! To find the next request line, the rewriter scans to the end of the headers and skips the body, whose length hyper
//! reports. It cannot find the end of a chunked body, so all later input on that connection passes through unchanged.

/// First bytes that an HTTP/2 client sends.
pub(crate) const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Length of a request body in bytes; `None` if it is chunked.
pub(crate) type BodyLength = Option<u64>;

/// Escapes the request targets in one connection's input.
#[derive(Debug, Default)]
pub(crate) struct RequestTargetRewriter(RewriterState);

/// Part of the request that the next byte belongs to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RewriterState {
    /// Before the request line; empty lines are skipped.
    #[default]
    Start,
    Method,
    Target,
    Version,
    /// At the start of a header line, or of the empty line that ends the headers.
    LineStart,
    /// After a carriage return at the start of a line.
    EmptyLine,
    Line,
    /// After the request headers, waiting for hyper to report the body length.
    HeadEnd,
    /// In a body, with this many bytes remaining.
    Body(u64),
    /// The start of the next request is unknown, for example after a chunked body. All further input passes through
    /// unchanged.
    Unknown,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RewrittenInput {
    /// Number of input bytes that were processed. The caller must pass the remaining bytes again after hyper has read
    /// the processed ones.
    pub consumed_bytes: usize,
    /// Percent-encoded copy of the processed input. `None` if no byte needed encoding.
    pub replacement: Option<Vec<u8>>,
}

impl RequestTargetRewriter {
    /// Leaves all input unchanged.
    pub(crate) const DISABLED: Self = Self(RewriterState::Unknown);

    /// Processes the next `bytes` from the client and percent-encodes any request target in them. `bytes` must not be
    /// empty. After a request's headers, calls `body` to get the length of the request body, which is left unchanged.
    pub(crate) fn rewrite(
        &mut self,
        bytes: &[u8],
        body: impl FnOnce() -> Option<BodyLength>,
    ) -> RewrittenInput {
        if self.0 == RewriterState::HeadEnd {
            self.0 = match body() {
                Some(Some(0)) => RewriterState::Start,
                Some(Some(length)) => RewriterState::Body(length),
                Some(None) | None => RewriterState::Unknown,
            };
        }
        match self.0 {
            RewriterState::Unknown => RewrittenInput { consumed_bytes: bytes.len(), replacement: None },
            RewriterState::Body(remaining) => {
                let length =
                    usize::try_from(remaining).map_or(bytes.len(), |remaining| remaining.min(bytes.len()));
                let remaining = remaining - length as u64;
                self.0 = if remaining == 0 { RewriterState::Start } else { RewriterState::Body(remaining) };
                RewrittenInput { consumed_bytes: length, replacement: None }
            }
            _ => self.rewrite_head(bytes),
        }
    }

    fn rewrite_head(&mut self, bytes: &[u8]) -> RewrittenInput {
        let mut replacement: Option<Vec<u8>> = None;
        let mut rest = bytes.iter().enumerate();
        loop {
            // Most bytes leave the state as it is.
            let next = match self.0 {
                RewriterState::Line if replacement.is_none() => rest.find(|(_, byte)| **byte == b'\n'),
                RewriterState::Target if replacement.is_none() => {
                    rest.find(|(_, byte)| matches!(byte, b' ' | b'\n') || must_be_encoded(**byte))
                }
                _ => rest.next(),
            };
            let Some((at, byte)) = next else { break };
            if self.0 == RewriterState::Target && must_be_encoded(*byte) {
                let replacement = replacement.get_or_insert_with(|| bytes[..at].to_vec());
                replacement.extend_from_slice(&percent_encode_byte(*byte));
                continue;
            }
            if let Some(replacement) = &mut replacement {
                replacement.push(*byte);
            }
            self.0 = self.0.next_state(*byte);
            if self.0 == RewriterState::HeadEnd {
                return RewrittenInput { consumed_bytes: at + 1, replacement };
            }
        }
        RewrittenInput { consumed_bytes: bytes.len(), replacement }
    }
}

impl RewriterState {
    /// Returns the state after reading `byte` in a request head.
    fn next_state(self, byte: u8) -> Self {
        match (self, byte) {
            (Self::Start, b'\r' | b'\n') => Self::Start,
            (Self::Start | Self::Method, b' ') => Self::Target,
            (Self::Target, b' ') => Self::Version,
            (Self::Method | Self::Target | Self::Version | Self::Line, b'\n') => Self::LineStart,
            (Self::LineStart, b'\r') => Self::EmptyLine,
            (Self::LineStart | Self::EmptyLine, b'\n') => Self::HeadEnd,
            (Self::LineStart | Self::EmptyLine, _) => Self::Line,
            (Self::Start, _) => Self::Method,
            (state, _) => state,
        }
    }
}

/// Returns whether `byte` must be percent-encoded in a request URL before hyper sees it. Go's server accepts these
/// bytes, but hyper rejects or misreads them.
fn must_be_encoded(byte: u8) -> bool {
    matches!(byte, b'"' | b'#' | b'<' | b'>' | b'`' | 0x80..)
}

fn percent_encode_byte(byte: u8) -> [u8; 3] {
    let digit = |value: u8| b"0123456789ABCDEF"[usize::from(value & 15)];
    [b'%', digit(byte >> 4), digit(byte)]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the rewritten input when it arrives in chunks of `size` and the requests have the given body lengths.
    fn rewrite_in_chunks(bytes: &[u8], size: usize, bodies: &[BodyLength]) -> Vec<u8> {
        let (mut targets, mut out, mut rest) = (RequestTargetRewriter::default(), Vec::new(), bytes);
        let mut bodies = bodies.iter().copied();
        while !rest.is_empty() {
            let piece = &rest[..size.min(rest.len())];
            let RewrittenInput { consumed_bytes: length, replacement } =
                targets.rewrite(piece, || bodies.next());
            assert!(length > 0, "{rest:?}");
            out.extend(replacement.unwrap_or_else(|| piece[..length].to_vec()));
            rest = &rest[length..];
        }
        out
    }

    #[test]
    fn only_targets_are_rewritten_at_any_chunk_size() {
        let odd = b"PUT /v2/keys/<a>?x=\"`#\xff\xc3\xa4{|}^ HTTP/1.1\r\nA: <#>\r\n\r\nvalue=<#>GET /< HTTP/1.1\r\nB: <\r\n\r\n";
        let good = b"PUT /v2/keys/%3Ca%3E?x=%22%60%23%FF%C3%A4{|}^ HTTP/1.1\r\nA: <#>\r\n\r\nvalue=<#>GET /%3C HTTP/1.1\r\nB: <\r\n\r\n";
        for size in 1..=odd.len() {
            assert_eq!(rewrite_in_chunks(odd, size, &[Some(9), Some(0)]), good, "in pieces of {size}");
        }
    }

    #[test]
    fn a_body_that_looks_like_a_request_stays_as_it_is() {
        let bytes = b"PUT / HTTP/1.1\n\nGET /< HTTP/1.1\r\n\r\n";
        for size in [1, 7, bytes.len()] {
            assert_eq!(rewrite_in_chunks(bytes, size, &[Some(19)]), bytes);
            // After a chunked body the start of the next head is unknown.
            assert_eq!(rewrite_in_chunks(bytes, size, &[None]), bytes);
        }
    }

    #[test]
    fn leading_empty_lines_are_tolerated() {
        assert_eq!(rewrite_in_chunks(b"\r\n\nGET /# HTTP/1.0\n\n", 4, &[]), b"\r\n\nGET /%23 HTTP/1.0\n\n");
    }

    #[test]
    fn ordinary_head_is_not_rewritten() {
        let head = b"GET /v2/keys/a?recursive=true HTTP/1.1\r\nHost: h\r\n\r\n";
        let taken = RequestTargetRewriter::default().rewrite(head, || None);
        assert_eq!(taken, RewrittenInput { consumed_bytes: head.len(), replacement: None });
    }
}

//! What a client asks to watch.

/// Determines when a watch ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchMode {
    /// Ends after one event.
    One,
    /// The watch waits for at least one event, delivers all available events, and then ends.
    Burst,
    /// Stays open indefinitely.
    Stream,
}

#[derive(Clone, Debug)]
pub struct WatchRequest {
    pub path: Vec<u8>,
    pub recursive: bool,
    pub mode: WatchMode,
    /// First index to watch; `None` or 0 means the next change.
    pub start_index: Option<u64>,
}

use super::*;
use futures_util::FutureExt;

fn chunked_body(pieces: usize, bytes: usize) -> impl BodyStream + Unpin {
    stream::iter((0..pieces).map(move |_| Ok::<_, Infallible>(Bytes::from(vec![0; bytes]))))
}

/// Returns a body that yields `bytes` bytes and then stalls forever.
fn stalled_body(bytes: usize) -> impl BodyStream + Unpin {
    stream::iter([Ok::<_, Infallible>(Bytes::from(vec![0; bytes]))]).chain(stream::pending())
}

fn limits() -> ClientLimits {
    ClientLimits::new(1000, 1).unwrap()
}

async fn is_kept_alive(pieces: usize, expect: bool, read_all: bool) -> bool {
    let mut body = std::pin::pin!(chunked_body(pieces, 1 << 10));
    let mut body = StallTimeoutBody::new(body.as_mut());
    if read_all {
        read(&mut body, &HeaderMap::new(), &limits()).await.unwrap();
    }
    let headers = HeaderMap::from_iter(expect.then(|| (EXPECT, HeaderValue::from_static("100-continue"))));
    body.drain(&headers).await == ConnectionReuse::KeepAlive
}

#[tokio::test]
async fn connection_is_reused_after_a_consumed_or_small_body() {
    assert!(is_kept_alive(0, false, false).await);
    assert!(is_kept_alive(200, false, false).await);
    assert!(is_kept_alive(1000, true, true).await);
    assert!(!is_kept_alive(300, false, false).await, "too large to drain");
    assert!(!is_kept_alive(1, true, false).await, "the client does not send it unless it is asked");
}

#[tokio::test]
async fn body_budget_is_charged_only_for_received_bytes() {
    let (limits, headers) = (limits(), HeaderMap::new());
    let mut slow: Vec<_> = (0..100)
        .map(|_| Box::pin(read_limited(stalled_body(100 << 10), MAX_BODY_BYTES, &headers, &limits)))
        .collect();
    for body in &mut slow {
        assert!(body.now_or_never().is_none());
    }
    let large = read_limited(chunked_body(160, 64 << 10), MAX_BODY_BYTES, &headers, &limits).now_or_never();
    assert_eq!(large.expect("the read does not block").expect("there is room").bytes.len(), MAX_BODY_BYTES);
}

#[tokio::test]
async fn exhausted_budget_fails_partial_bodies_and_queues_new_ones() {
    let (limits, headers) = (limits(), HeaderMap::new());
    let whole = || read_limited(chunked_body(160, 64 << 10), MAX_BODY_BYTES, &headers, &limits);
    let mut held = Vec::new();
    let refused = loop {
        match whole().now_or_never().expect("the first permit is available") {
            Ok(body) => held.push(body),
            Err(broken) => break broken,
        }
    };
    assert_eq!((refused, held.len()), (BodyError::Busy, 6));
    // Use up the remaining budget with smaller bodies.
    let mut small = Vec::new();
    while let Some(body) = read_limited(chunked_body(1, 17 << 10), 17 << 10, &headers, &limits).now_or_never()
    {
        small.push(body.expect("it fits"));
    }
    let mut waits = Box::pin(read_limited(chunked_body(1, 17 << 10), 17 << 10, &headers, &limits));
    assert!((&mut waits).now_or_never().is_none());
    held.pop();
    assert!(waits.await.is_ok());
}

#[tokio::test]
async fn timeout_and_truncation_give_distinct_errors() {
    let mut body = std::pin::pin!(stalled_body(100));
    let watch = StallTimer { budget: StallTimeout::new(Duration::ZERO), timer: None };
    let impatient = StallTimeoutBody {
        stream: body.as_mut(),
        has_started_reading: false,
        ended: false,
        stall_timer: watch,
    };
    let late = read(impatient, &HeaderMap::new(), &limits()).await.unwrap_err();
    assert_eq!((late.status_and_message().0, &late), (StatusCode::REQUEST_TIMEOUT, &BodyError::TimedOut));
    let cut = stream::iter([Err::<Bytes, _>(std::io::Error::other("gone"))]);
    let mut cut = std::pin::pin!(cut);
    let cut = read(StallTimeoutBody::new(cut.as_mut()), &HeaderMap::new(), &limits()).await.unwrap_err();
    assert_eq!((cut.status_and_message().0, &cut), (StatusCode::BAD_REQUEST, &BodyError::Truncated));
    assert_eq!(BodyError::Busy.status_and_message().0, StatusCode::SERVICE_UNAVAILABLE);
}

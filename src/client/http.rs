//! Builder settings shared by all HTTP clients.

use reqwest::ClientBuilder;
use tower::util::MapFutureLayer;

use muster_trust as trust;

/// Returns an HTTP client builder with proxies disabled. If `uses_tls` is set, the client reloads changed certificate
/// files before each new connection.
pub(super) fn builder(tls: &trust::TlsClient, uses_tls: bool) -> ClientBuilder {
    let builder = reqwest::Client::builder().no_proxy().tls_backend_preconfigured(tls.config());
    if !uses_tls {
        return builder;
    }
    let tls = tls.clone();
    builder.connector_layer(MapFutureLayer::new(move |connecting| {
        reload_tls_then_connect(tls.clone(), connecting)
    }))
}

async fn reload_tls_then_connect<F: Future>(tls: trust::TlsClient, connecting: F) -> F::Output {
    tls.reload().await;
    connecting.await
}

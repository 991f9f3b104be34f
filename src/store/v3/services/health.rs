//! gRPC's standard health service. As in etcd, it reports only that the process is up, even if there is no quorum.

use muster_proto::{Code, HealthCheckRequest, HealthCheckResponse, ServingStatus, V3Error};

use crate::v3::call::V3Call;
use crate::v3::reply::ResponseSender;

pub(crate) async fn check(_: &V3Call, request: HealthCheckRequest) -> Result<HealthCheckResponse, V3Error> {
    if !request.service.is_empty() {
        return Err(V3Error::Other(Code::NotFound, "unknown service".into()));
    }
    Ok(HealthCheckResponse { status: ServingStatus::Serving as i32 })
}

pub(crate) async fn watch(
    _: &V3Call,
    request: HealthCheckRequest,
    out: &ResponseSender<HealthCheckResponse>,
) -> Result<(), V3Error> {
    let status =
        if request.service.is_empty() { ServingStatus::Serving } else { ServingStatus::ServiceUnknown };
    out.send(&HealthCheckResponse { status: status as i32 }).await?;
    // The status never changes, so send nothing more. The stream is cancelled at shutdown.
    std::future::pending().await
}

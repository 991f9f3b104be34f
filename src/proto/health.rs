//! Messages of gRPC's health service. `Watch` takes the same request as `Check` and streams its responses.

pub const HEALTH_WATCH_PATH: &str = "/grpc.health.v1.Health/Watch";

service! {
    "grpc.health.v1.Health" {
        Check(HealthCheckRequest) -> HealthCheckResponse,
    }
}

messages! {
    HealthCheckRequest {
        1 service: String [string],
    }
    HealthCheckResponse {
        1 status: i32 [enumeration = "ServingStatus"] in ServingStatus,
    }
}

enumeration! {
    ServingStatus {
        Unknown = 0 as "UNKNOWN",
        Serving = 1 as "SERVING",
        NotServing = 2 as "NOT_SERVING",
        ServiceUnknown = 3 as "SERVICE_UNKNOWN",
    }
}

//! The entry points of `muster rebootd`. They name the real host and box their futures, so that this crate compiles them.

use futures_util::future::{BoxFuture, LocalBoxFuture};

use muster_config::ConfigError;
use muster_daemon::http::HttpServer;
use muster_model::records::reboot::RebootGroup;

use crate::coordinator::RebootCoordinator;
use crate::error::RebootError;
use crate::fleetlock;
use crate::host::SystemdRebootHost;

type Coordinator = RebootCoordinator<SystemdRebootHost>;

/// Runs the reboot coordinator. If this machine has an unfinished reboot in a group that it has since left, finishes
/// that reboot first.
pub fn run_coordinator<'a>(
    driver: &'a Coordinator,
    coordinator_for: &'a dyn Fn(&RebootGroup) -> Result<Coordinator, ConfigError>,
) -> LocalBoxFuture<'a, Result<RebootError, ConfigError>> {
    Box::pin(async move {
        loop {
            let Err(error) = driver.run().await;
            let RebootError::Unfinished(group) = &error else { return Ok(error) };
            tracing::info!(%error, "this machine has an unfinished reboot in its previous reboot group; finishing that reboot first");
            if let Err(error) = coordinator_for(group)?.finish().await {
                return Ok(error);
            }
        }
    })
}

pub fn serve_fleetlock(
    server: HttpServer,
    driver: &Coordinator,
    secret: Option<String>,
) -> BoxFuture<'static, ()> {
    Box::pin(fleetlock::serve(server, driver.fleetlock_grants(), secret))
}

//! Proposes v3 writes. The member that receives a request first validates it and checks its size, its cost and
//! the storage quota.

use muster_config::V3Settings;
use muster_keyspace::Command;
use muster_keyspace::v3::auth::V3Principal;
use muster_keyspace::v3::{V3Command, V3Request, V3Result, V3State, WriteCost, validate_request};
use muster_proto::{AlarmAction, AlarmRequest, AlarmType, Code, V3Error};

use crate::{Store, StoreError};

impl From<StoreError> for V3Error {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::TimedOut => Self::Timeout,
            StoreError::NoLeader => Self::NoLeader,
            StoreError::Busy => Self::TooManyRequests,
            StoreError::Stopping => Self::Stopped,
            StoreError::TooManyWatches(_) => Self::Other(Code::ResourceExhausted, error.to_string()),
            StoreError::Refused(_) | StoreError::FailedPrecondition(_) => {
                Self::Other(Code::FailedPrecondition, error.to_string())
            }
        }
    }
}

impl Store {
    pub fn v3_settings(&self) -> &V3Settings {
        &self.v3_settings
    }

    /// Returns a receiver for this node's v3 revision. When the receiver sees a revision, all earlier permission
    /// changes have already been published.
    pub fn watch_v3_revision(&self) -> tokio::sync::watch::Receiver<i64> {
        self.feed.v3_revision.subscribe()
    }

    /// Validates a client's write and returns its cost on this node's current keys. Fails if it exceeds a limit.
    pub fn check_v3_write(&self, request: &V3Request) -> Result<WriteCost, V3Error> {
        let settings = self.v3_settings();
        validate_request(request, settings.max_txn_ops)?;
        if request.approx_bytes() > settings.max_request_bytes {
            return Err(V3Error::RequestTooLarge);
        }
        if matches!(request, V3Request::Put(put) if !put.ignore_value && put.lease == 0) {
            return Ok(WriteCost::default());
        }
        let check = |state: &V3State| {
            let cost = state.current().write_cost(request);
            cost.apply.check_apply()?;
            cost.result.check_read()?;
            Ok(WriteCost { apply: cost.apply_with_operations() + state.check_lease_cost(request)?, ..cost })
        };
        // A single operation is checked under the lock, because a clone makes concurrent writes copy tree nodes.
        if !matches!(request, V3Request::Txn(_)) {
            return check(self.node.state().read().keyspace.v3());
        }
        let state = self.node.state().read().keyspace.v3().clone();
        check(&state)
    }

    /// Proposes a v3 command and returns its response, which may be `V3Response::Unfinished`. A client's command must
    /// have passed [`Self::check_v3_write`].
    ///
    /// # Errors
    /// After `Timeout` the command may still take effect. After any other error nothing changed.
    pub async fn propose_v3(&self, command: V3Command) -> V3Result {
        let bytes = command.request.approx_bytes();
        if command.request.can_add_data() && self.exceeds_quota(bytes) {
            return Err(Box::pin(self.raise_no_space_alarm(command)).await);
        }
        self.propose_v3_ignoring_quota(command).await
    }

    async fn propose_v3_ignoring_quota(&self, command: V3Command) -> V3Result {
        let result = self.propose(Command::V3(Box::new(command))).await?.output.into_v3();
        result.ok_or_else(|| V3Error::Other(Code::Internal, "a v3 command has no result".into()))?
    }

    fn exceeds_quota(&self, added_bytes: usize) -> bool {
        self.node.state().read().keyspace.v3().size_bytes() + added_bytes as u64
            > self.v3_settings().quota_bytes
    }

    /// Raises this member's NOSPACE alarm because the command `refused` exceeds the quota. Returns the error for the
    /// client. Raises no alarm if the command would be rejected anyway, for example for lack of permission.
    async fn raise_no_space_alarm(&self, refused: V3Command) -> V3Error {
        if let Err(error) = self.node.state().read().keyspace.check_v3_command(&refused) {
            return error;
        }
        tracing::warn!(
            quota_bytes = self.v3_settings().quota_bytes,
            "v3 data has reached quota_backend_bytes; puts fail until you delete keys, compact and run `etcdctl alarm disarm`"
        );
        let alarm = AlarmRequest {
            action: AlarmAction::Activate.into(),
            member_id: self.node.identity().member,
            alarm: AlarmType::NoSpace.into(),
        };
        let command = V3Command { request: V3Request::Alarm(alarm), user: V3Principal::Unrestricted };
        if let Err(error) = self.propose_v3_ignoring_quota(command).await {
            tracing::warn!(%error, "cannot raise the NOSPACE alarm; the next write over the quota tries again");
        }
        V3Error::NoSpace
    }
}

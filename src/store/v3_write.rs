//! Proposes v3 writes. The member that receives a request first validates it and checks the size limit and storage
//! quota.

use super::{Store, StoreError};
use crate::config::V3Settings;
use crate::keyspace::Command;
use crate::keyspace::v3::auth::V3Principal;
use crate::keyspace::v3::{V3Command, V3Request, V3Response, V3Result, validate_request};
use crate::proto::{AlarmAction, AlarmRequest, AlarmType, Code, V3Error};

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
        self.pending.v3_revision.subscribe()
    }

    /// Validates and proposes a v3 command and returns its complete response. A large response is built on a blocking
    /// thread, so the result is never `V3Response::Unfinished`.
    ///
    /// # Errors
    /// After `Timeout` the command may still take effect. If the response is too large, the command has taken effect.
    /// After any other error nothing changed.
    pub async fn propose_v3(&self, command: V3Command) -> V3Result {
        let settings = self.v3_settings();
        validate_request(&command.request, settings.max_txn_ops)?;
        let bytes = command.request.approx_bytes();
        if bytes > settings.max_request_bytes {
            return Err(V3Error::RequestTooLarge);
        }
        if command.request.can_add_data() && self.exceeds_quota(bytes) {
            return Err(Box::pin(self.raise_no_space_alarm(command)).await);
        }
        match self.propose_validated_v3(command).await? {
            unfinished @ V3Response::Unfinished(_) => {
                let finish = move || -> V3Result {
                    unfinished.check_result_size()?;
                    Ok(unfinished.finish())
                };
                tokio::task::spawn_blocking(finish).await.map_err(|_| V3Error::Timeout)?
            }
            response => Ok(response),
        }
    }

    async fn propose_validated_v3(&self, command: V3Command) -> V3Result {
        let result = self.propose(Command::V3(Box::new(command))).await?.v3;
        *result.ok_or_else(|| V3Error::Other(Code::Internal, "a v3 command has no result".into()))?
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
        if let Err(error) = self.propose_validated_v3(command).await {
            tracing::warn!(%error, "cannot raise the NOSPACE alarm; the next write over the quota tries again");
        }
        V3Error::NoSpace
    }
}

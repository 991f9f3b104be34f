//! Errors of the v3 API. Clients compare their codes and texts, so both are etcd's.

use tonic::{Code, Status};

macro_rules! errors {
    ($($name:ident: $code:ident, $text:literal;)*) => {
        #[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
        pub enum V3Error {
            $(#[error($text)] $name,)*
            /// An error with an arbitrary gRPC code and message, which is not one of etcd's predefined errors.
            #[error("{1}")]
            Other(Code, String),
        }

        impl V3Error {
            pub fn code(&self) -> Code {
                match self {
                    $(Self::$name => Code::$code,)*
                    Self::Other(code, _) => *code,
                }
            }

            /// Returns the error that a server reported with `code` and `text`.
            pub fn new(code: Code, text: &str) -> Self {
                match text {
                    $($text => Self::$name,)*
                    _ => Self::Other(code, text.into()),
                }
            }
        }
    };
}

errors! {
    EmptyKey: InvalidArgument, "etcdserver: key is not provided";
    KeyNotFound: InvalidArgument, "etcdserver: key not found";
    ValueProvided: InvalidArgument, "etcdserver: value is provided";
    LeaseProvided: InvalidArgument, "etcdserver: lease is provided";
    TooManyOps: InvalidArgument, "etcdserver: too many operations in txn request";
    DuplicateKey: InvalidArgument, "etcdserver: duplicate key given in txn request";
    InvalidSortOption: InvalidArgument, "etcdserver: invalid sort option";
    Compacted: OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    FutureRevision: OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    NoSpace: ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    LeaseNotFound: NotFound, "etcdserver: requested lease not found";
    LeaseExists: FailedPrecondition, "etcdserver: lease already exists";
    LeaseTtlTooLarge: OutOfRange, "etcdserver: too large lease TTL";
    MemberExists: FailedPrecondition, "etcdserver: member ID already exist";
    PeerUrlExists: FailedPrecondition, "etcdserver: Peer URLs already exists";
    NotEnoughStartedMembers: FailedPrecondition, "etcdserver: re-configuration failed due to not enough started members";
    InvalidMemberUrls: InvalidArgument, "etcdserver: given member URLs are invalid";
    MemberNotFound: NotFound, "etcdserver: member not found";
    MemberNotLearner: FailedPrecondition, "etcdserver: can only promote a learner member";
    LearnerNotReady: FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader";
    RequestTooLarge: InvalidArgument, "etcdserver: request is too large";
    TooManyRequests: ResourceExhausted, "etcdserver: too many requests";
    RootUserMissing: FailedPrecondition, "etcdserver: root user does not exist";
    RootRoleMissing: FailedPrecondition, "etcdserver: root user does not have root role";
    UserExists: FailedPrecondition, "etcdserver: user name already exists";
    UserEmpty: InvalidArgument, "etcdserver: user name is empty";
    UserNotFound: FailedPrecondition, "etcdserver: user name not found";
    RoleExists: FailedPrecondition, "etcdserver: role name already exists";
    RoleNotFound: FailedPrecondition, "etcdserver: role name not found";
    RoleEmpty: InvalidArgument, "etcdserver: role name is empty";
    AuthFailed: InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
    PermissionNotGiven: InvalidArgument, "etcdserver: permission not given";
    PermissionDenied: PermissionDenied, "etcdserver: permission denied";
    RoleNotGranted: FailedPrecondition, "etcdserver: role is not granted to the user";
    PermissionNotGranted: FailedPrecondition, "etcdserver: permission is not granted to the role";
    AuthNotEnabled: FailedPrecondition, "etcdserver: authentication is not enabled";
    InvalidAuthToken: Unauthenticated, "etcdserver: invalid auth token";
    InvalidAuthManagement: InvalidArgument, "etcdserver: invalid auth management";
    AuthOldRevision: InvalidArgument, "etcdserver: revision of auth store is old";
    NoLeader: Unavailable, "etcdserver: no leader";
    NotLeader: FailedPrecondition, "etcdserver: not leader";
    LeaderChanged: Unavailable, "etcdserver: leader changed";
    NotCapable: Unavailable, "etcdserver: not capable";
    Stopped: Unavailable, "etcdserver: server stopped";
    Timeout: Unavailable, "etcdserver: request timed out";
    Unhealthy: Unavailable, "etcdserver: unhealthy cluster";
    Corrupt: DataLoss, "etcdserver: corrupt cluster";
    BadLeaderTransferee: FailedPrecondition, "etcdserver: bad leader transferee";
}

impl From<V3Error> for Status {
    fn from(error: V3Error) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

impl From<Status> for V3Error {
    fn from(status: Status) -> Self {
        Self::new(status.code(), status.message())
    }
}

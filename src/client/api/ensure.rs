//! Creates or repairs the users and roles that Muster needs. All operations are idempotent and may run concurrently.

use url::form_urlencoded;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::text::to_hex;
use muster_model::builtin_roles::{self, BuiltinRole, UnitPermissions};

use crate::request::EndpointRequest;
use crate::{Client, ClientError};

/// Maximum number of attempts to update a user or role while other clients are changing it too.
const MAX_ATTEMPTS: u32 = 8;

/// Number of random bytes in a generated password. The password is these bytes in hex, and must fit bcrypt's limit of
/// 72 bytes.
const RANDOM_PASSWORD_BYTES: usize = 32;

/// The route for rights needs the name of a unit.
const ANY_UNIT: &str = "muster-agent.service";

impl Client {
    /// Returns the permissions that `user` has on `unit`. Returns `None` if the store is etcd, which does not serve
    /// `/muster/v1/rights`.
    pub async fn user_permissions_on_unit(
        &self,
        user: &str,
        unit: &UnitName,
    ) -> Result<Option<UnitPermissions>, ClientError> {
        self.ask_rights(&[("user", user), ("unit", unit.as_str())]).await
    }

    /// Like [`Self::user_permissions_on_unit`], for all keys below `directory`. Release 0.4 answers for any one unit.
    pub async fn user_permissions_below(
        &self,
        user: &str,
        directory: &str,
    ) -> Result<Option<UnitPermissions>, ClientError> {
        self.ask_rights(&[("user", user), ("unit", ANY_UNIT), ("below", directory)]).await
    }

    /// Tells the store that a certificate of `admission` is still in use.
    pub async fn report_certificate_use(&self, admission: &str) -> Result<(), ClientError> {
        self.ask_rights(&[("user", ""), ("unit", ANY_UNIT), ("uses", admission)]).await.map(drop)
    }

    async fn ask_rights(&self, parameters: &[(&str, &str)]) -> Result<Option<UnitPermissions>, ClientError> {
        if self.v3_backend.is_some() {
            return Ok(None);
        }
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(parameters).finish();
        let (reply, endpoint) = self
            .send_idempotent(&EndpointRequest { query, ..EndpointRequest::get("/muster/v1/rights") })
            .await?;
        if reply.status == 404 { Ok(None) } else { reply.parse(&endpoint).map(Some) }
    }

    /// Creates or repairs the roles `machine`, `operator` and `viewer`. Returns the names of the roles that changed.
    ///
    /// The caller must create the `guest` role separately, with [`Client::ensure_role`], before it enables access
    /// control. Without a `guest` role, anonymous clients have full access.
    pub async fn ensure_cluster_wide_roles(&self) -> Result<Vec<String>, ClientError> {
        let mut changed = Vec::new();
        for role in builtin_roles::cluster_wide_roles() {
            if self.ensure_role(&role).await? {
                changed.push(role.name);
            }
        }
        Ok(changed)
    }

    /// Creates the role `guest` without permissions, or takes from it those that cover Muster's keys. The store would
    /// otherwise give it full access, as etcd does.
    pub async fn close_muster_to_guests(&self) -> Result<(), ClientError> {
        let mut guest = builtin_roles::guest_role();
        if self.roles().await?.contains(&guest.name) {
            let is_outside = |pattern: &String| {
                let (prefix, root) = (pattern.split('*').next().unwrap_or_default(), muster_model::ROOT);
                !(pattern.contains('*') && root.starts_with(prefix)
                    || prefix == "/"
                    || prefix == root
                    || prefix.starts_with(&format!("{root}/")))
            };
            let granted = self.role(&guest.name).await?.permissions;
            guest.permissions.read = granted.read.into_iter().filter(is_outside).collect();
            guest.permissions.write = granted.write.into_iter().filter(is_outside).collect();
        }
        self.ensure_role(&guest).await.map(drop)
    }

    /// Ensures that a machine's role and user exist. The user authenticates by certificate and has a random password.
    /// Returns whether anything changed.
    pub async fn ensure_machine_account(&self, id: &MachineId) -> Result<bool, ClientError> {
        let role = self.ensure_role(&builtin_roles::machine_role(id)).await?;
        let user = self
            .ensure_user(&builtin_roles::machine_user_name(id), &builtin_roles::machine_role_names(id))
            .await?;
        Ok(role || user)
    }

    /// Ensures that the store node on machine `id` has a user account with the root role. The account authenticates by
    /// certificate. Returns whether anything changed.
    pub async fn ensure_store_node_user(&self, id: &MachineId) -> Result<bool, ClientError> {
        self.ensure_user(&builtin_roles::store_user_name(id), &[builtin_roles::ROOT.into()]).await
    }

    /// Ensures that a role exists with the permissions in `desired`, and without excess ones. Returns whether anything changed.
    pub async fn ensure_role(&self, desired: &BuiltinRole) -> Result<bool, ClientError> {
        let BuiltinRole { name, permissions } = desired;
        retry_on_conflict(async || {
            let current = match self.role(name).await {
                Ok(role) => role.permissions,
                Err(ClientError::Http { status: 404, .. }) => {
                    return self.create_role(name, permissions).await.map(|()| true);
                }
                Err(error) => return Err(error),
            };
            let (grant, revoke) = (permissions.without(&current), desired.excess_permissions(&current));
            if grant.is_empty() && revoke.is_empty() {
                return Ok(false);
            }
            self.change_permissions(name, &grant, &revoke).await.map(|()| true)
        })
        .await
    }

    /// Gives the built-in roles the permissions that an upgrade adds; see [`BuiltinRole::upgrade_permissions`].
    pub async fn extend_builtin_roles(&self) -> Result<(), ClientError> {
        for role in self.roles().await?.iter().filter_map(|name| BuiltinRole::named(name)) {
            retry_on_conflict(async || {
                let grant = role.upgrade_permissions(&self.role(&role.name).await?.permissions);
                if !grant.is_empty() {
                    self.change_permissions(&role.name, &grant, &Default::default()).await?;
                }
                Ok(!grant.is_empty())
            })
            .await?;
        }
        Ok(())
    }

    /// Ensures that a user exists and has at least `roles`, which must exist. A new user gets a random password. Returns
    /// whether anything changed.
    pub async fn ensure_user(&self, name: &str, roles: &[String]) -> Result<bool, ClientError> {
        retry_on_conflict(async || {
            let current = match self.user(name).await {
                Ok(user) => user.roles,
                Err(ClientError::Http { status: 404, .. }) => {
                    return self.create_user(name, &random_password()?, roles).await.map(|()| true);
                }
                Err(error) => return Err(error),
            };
            let missing: Vec<String> = roles.iter().filter(|role| !current.contains(role)).cloned().collect();
            if missing.is_empty() {
                return Ok(false);
            }
            self.grant_roles(name, &missing).await.map(|()| true)
        })
        .await
    }
}

/// Repeats a read-modify-write `step` while a concurrent change makes it fail with 404 or 409.
async fn retry_on_conflict(step: impl AsyncFn() -> Result<bool, ClientError>) -> Result<bool, ClientError> {
    let mut attempts = 1;
    loop {
        match step().await {
            Err(ClientError::Http { status: 404 | 409, .. }) if attempts < MAX_ATTEMPTS => attempts += 1,
            outcome => return outcome,
        }
    }
}

fn random_password() -> Result<String, ClientError> {
    let mut bytes = [0; RANDOM_PASSWORD_BYTES];
    muster_base::util::random::fill(&mut bytes).map_err(|error| ClientError::Setup {
        problem: format!("cannot generate a random password: {error}"),
    })?;
    Ok(to_hex(&bytes))
}

//! Creates the store users and roles of machines, named after their certificates.

use muster_base::ids::MachineId;
use muster_base::util::text::to_hex;
use muster_keyspace::Command;
use muster_keyspace::auth::{AuthCommand, AuthError, Permissions, StoredRole};
use muster_model::builtin_roles;

use super::AdmissionError;
use crate::{Store, StoreError};

/// Number of random bytes in the password of a machine's user account. The password is hashed and then discarded,
/// because machines authenticate by certificate.
const RANDOM_PASSWORD_BYTES: usize = 32;

impl Store {
    /// Creates the access control role and user account for machine `id` if they are missing. If the machine runs a
    /// store node (`has_store`), also creates an account with the root role for that node.
    pub(super) async fn ensure_machine_users(
        &self,
        id: &MachineId,
        has_store: bool,
    ) -> Result<(), AdmissionError> {
        let builtin_roles::BuiltinRole { name, permissions: rights } = builtin_roles::machine_role(id);
        let permissions = Permissions { read: Some(rights.read), write: Some(rights.write) };
        let role = StoredRole { permissions, grant: None, revoke: None };
        self.create_user_or_role(AuthCommand::CreateRole { name, role }).await?;
        self.ensure_user(builtin_roles::machine_user_name(id), builtin_roles::machine_role_names(id).into())
            .await?;
        if has_store {
            self.ensure_user(builtin_roles::store_user_name(id), vec![builtin_roles::ROOT.into()]).await?;
        }
        Ok(())
    }

    async fn ensure_user(&self, name: String, roles: Vec<String>) -> Result<(), AdmissionError> {
        if self.auth().borrow().user(name.as_bytes()).is_some() {
            return Ok(());
        }
        let mut bytes = [0; RANDOM_PASSWORD_BYTES];
        muster_base::util::random::fill(&mut bytes)
            .map_err(|error| AdmissionError::User(error.to_string()))?;
        let password = to_hex(&bytes);
        let hash = Some(self.passwords().hash(password).await?);
        self.create_user_or_role(AuthCommand::CreateUser { name, hash, roles }).await
    }

    /// Proposes an auth command and treats "already exists" as success.
    async fn create_user_or_role(&self, command: AuthCommand) -> Result<(), AdmissionError> {
        let applied = self.propose(Command::Auth(Box::new(command))).await?;
        match applied.output.into_auth() {
            None | Some(Ok(_)) => Ok(()),
            Some(Err(AuthError::RoleExists { .. } | AuthError::UserExists { .. })) => Ok(()),
            Some(Err(error)) => Err(StoreError::FailedPrecondition(error.to_string()).into()),
        }
    }
}

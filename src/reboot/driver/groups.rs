//! A machine that is of another group now than it was.

use super::Driver;
use crate::client::DeleteOptions;
use crate::model::REBOOT;
use crate::model::reboot::{Holder, Phase, Request, group_of};
use crate::reboot::RebootError;
use crate::reboot::host::Host;
use crate::reboot::lock::Lock;
use crate::reboot::records::Records;

impl<H: Host> Driver<H> {
    /// Takes this machine out of all groups but its own, gives back what it holds there, and takes along what it was asked for.
    ///
    /// # Errors
    /// `Unfinished`: it is about to reboot in another group, or has yet to become well there.
    pub(super) async fn leave_other_groups(&self) -> Result<(), RebootError> {
        let all = self.client.tree(REBOOT).await;
        let all = all.map_err(RebootError::store("list the records of reboots"))?;
        let others = all.files.iter().filter_map(|(key, file)| {
            let group = group_of(key).filter(|group| group != self.records.group())?;
            Some((key, file, group))
        });
        let others: Vec<_> = others.collect();
        for (key, file, group) in &others {
            if **key != group.holder(&self.id) {
                continue;
            }
            let holder = serde_json::from_str::<Holder>(&file.value).ok();
            if holder
                .as_ref()
                .is_some_and(|holder| holder.phase >= Phase::Leaving || holder.pre_hooks_started)
            {
                return Err(RebootError::Unfinished(group.clone()));
            }
            if holder.is_none_or(|holder| holder.took_lock) {
                Lock::new(self.client.clone(), group).release(&self.id).await?;
            }
            Records::new(self.client.clone(), group.clone()).remove_holder(&self.id).await?;
        }
        for (key, file, group) in others {
            if *key == group.request(&self.id) {
                let request = Request::parse(&file.value).unwrap_or_default();
                self.records.put_request(&self.id, &request).await?;
            } else if *key == group.answered(&self.id) {
                // Else what it was rebooted for would ask anew.
                if let Ok(answered) = serde_json::from_str(&file.value) {
                    self.records.put_answered(&self.id, &answered).await?;
                }
            } else if *key != group.member(&self.id) {
                continue;
            }
            tracing::info!("this machine is no longer of the group {group}");
            match self.client.delete(key, &DeleteOptions::default()).await {
                Err(error) if !error.is_not_found() => {
                    return Err(RebootError::store("leave another group")(error));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

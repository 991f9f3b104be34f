//! The coordinator's records in the store: who is on the way, and who was asked to go.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;

use super::RebootError;
use crate::client::{Answer, Client, DeleteOptions, GetOptions, Node, PutOptions};
use crate::ids::MachineId;
use crate::model::REBOOT;
use crate::model::budget::Limit;
use crate::model::reboot::{Answered, Group, Holder, Member, Pause, Request, group_of, member_key};

/// A record and the index of its last change.
pub type Indexed<T> = (T, u64);

/// A group's records; cheap to clone.
#[derive(Clone, Debug)]
pub struct Records {
    client: Client,
    group: Group,
}

impl Records {
    /// The records of `group`.
    pub fn new(client: Client, group: Group) -> Self {
        Self { client, group }
    }

    /// The group.
    pub fn group(&self) -> &Group {
        &self.group
    }

    /// The record of a machine on its way, if it is.
    ///
    /// # Errors
    /// `Store`, `Record`.
    pub async fn holder(&self, id: &MachineId) -> Result<Option<Indexed<Holder>>, RebootError> {
        let (answer, _) = self.read(&self.group.holder(id), "read the record of a reboot").await?;
        answer.map(|answer| parse(&answer.node)).transpose()
    }

    /// Writes the record of a machine on its way and returns its index. Safe to repeat.
    ///
    /// # Errors
    /// `Store`.
    pub async fn put_holder(&self, id: &MachineId, holder: &Holder) -> Result<u64, RebootError> {
        let answer = self.put(&self.group.holder(id), holder, "write the record of a reboot").await?;
        Ok(answer.node.modified_index)
    }

    /// Removes the record of a machine that has come to the end of its way.
    ///
    /// # Errors
    /// `Store`.
    pub async fn remove_holder(&self, id: &MachineId) -> Result<(), RebootError> {
        self.remove(&self.group.holder(id), None, "remove the record of a reboot").await
    }

    /// Removes another machine's record unless it has changed since `index`. Returns whether the record is gone.
    ///
    /// # Errors
    /// `Store`, `Record`.
    pub async fn remove_holder_at(&self, id: &MachineId, index: u64) -> Result<bool, RebootError> {
        self.remove(&self.group.holder(id), Some(index), "remove the record of a reboot").await?;
        Ok(self.holder(id).await?.is_none())
    }

    /// All machines on their way.
    ///
    /// # Errors
    /// `Store`, `Record`.
    pub async fn holders(&self) -> Result<BTreeMap<MachineId, Indexed<Holder>>, RebootError> {
        self.list(&self.group.holders(), |text| serde_json::from_str(text)).await
    }

    /// The request to a machine, if there is one, and the store's index: a watch goes on from there.
    ///
    /// # Errors
    /// `Store`, `Record`.
    pub async fn request(&self, id: &MachineId) -> Result<Indexed<Option<Indexed<Request>>>, RebootError> {
        let key = self.group.request(id);
        let (answer, index) = self.read(&key, "read the request for a reboot").await?;
        let Some(answer) = answer else { return Ok((None, index)) };
        let request =
            Request::parse(value(&answer.node.value)).map_err(|cause| RebootError::Record { key, cause })?;
        Ok((Some((request, answer.node.modified_index)), index))
    }

    /// Asks a machine to reboot.
    ///
    /// # Errors
    /// `Store`.
    pub async fn put_request(&self, id: &MachineId, request: &Request) -> Result<u64, RebootError> {
        let answer = self.put(&self.group.request(id), request, "write the request for a reboot").await?;
        Ok(answer.node.modified_index)
    }

    /// Removes a request, if `index` is given only in case it has not been renewed since.
    ///
    /// # Errors
    /// `Store`.
    pub async fn remove_request(&self, id: &MachineId, index: Option<u64>) -> Result<(), RebootError> {
        self.remove(&self.group.request(id), index, "remove the request for a reboot").await
    }

    /// All requests.
    ///
    /// # Errors
    /// `Store`, `Record`.
    pub async fn requests(&self) -> Result<BTreeMap<MachineId, Indexed<Request>>, RebootError> {
        self.list(&self.group.requests(), Request::parse).await
    }

    /// The last reboot of a machine for a file, if there was one.
    ///
    /// # Errors
    /// `Store`, `Record`.
    pub async fn answered(&self, id: &MachineId) -> Result<Option<Answered>, RebootError> {
        let (answer, _) = self.read(&self.group.answered(id), "read the record of the last reboot").await?;
        answer.map(|answer| Ok(parse(&answer.node)?.0)).transpose()
    }

    /// Writes the record of the last reboot for a file. Safe to repeat.
    ///
    /// # Errors
    /// `Store`.
    pub async fn put_answered(&self, id: &MachineId, answered: &Answered) -> Result<(), RebootError> {
        let key = self.group.answered(id);
        self.put(&key, answered, "write the record of the last reboot").await.map(drop)
    }

    /// The last reboots for files of all machines.
    ///
    /// # Errors
    /// `Store`, `Record`.
    pub async fn all_answered(&self) -> Result<BTreeMap<MachineId, Indexed<Answered>>, RebootError> {
        self.list(&self.group.answered_all(), |text| serde_json::from_str(text)).await
    }

    /// What the group's coordinators say of themselves.
    ///
    /// # Errors
    /// `Store`, `Record`.
    pub async fn members(&self) -> Result<BTreeMap<MachineId, Indexed<Member>>, RebootError> {
        self.list(&self.group.members(), |text| serde_json::from_str(text)).await
    }

    /// Says what a coordinator is like, unless the store has that. Returns what it has then.
    ///
    /// # Errors
    /// `Store`.
    pub async fn put_member(&self, id: &MachineId, member: &Member) -> Result<Member, RebootError> {
        let key = self.group.member(id);
        let (known, _) = self.read(&key, "read what a coordinator says of itself").await?;
        let known = known.and_then(|answer| serde_json::from_str::<Member>(value(&answer.node.value)).ok());
        // How long a reboot takes is known once there was one.
        let took = member.took.or(known.as_ref().and_then(|known| known.took));
        let mut member = Member { took, ..member.clone() };
        if let Some(now) = &mut member.schedule
            && let Some(before) = known.as_ref().and_then(|known| known.schedule.as_ref())
            && (&before.calendar, &before.time_zone) == (&now.calendar, &now.time_zone)
        {
            now.since = before.since;
        }
        if let Some(required) = &mut member.required
            && let Some(before) = known.as_ref().and_then(|known| known.required.as_ref())
        {
            required.since = before.since;
        }
        if known.as_ref() != Some(&member) {
            self.put(&key, &member, "write what a coordinator says of itself").await?;
        }
        Ok(member)
    }

    /// Another group whose coordinator a machine has, if it has none of this one.
    ///
    /// # Errors
    /// `Store`.
    pub async fn other_group(&self, id: &MachineId) -> Result<Option<Group>, RebootError> {
        let all = self.client.tree(REBOOT).await.map_err(RebootError::store("list the groups"))?;
        let own = all.files.keys().filter(|key| member_key(key).as_ref() == Some(id));
        let groups: Vec<Group> = own.filter_map(|key| group_of(key)).collect();
        Ok(groups
            .iter()
            .find(|group| **group != self.group)
            .filter(|_| !groups.contains(&self.group))
            .cloned())
    }

    /// How many of the group may be away, if that is a part of it.
    ///
    /// # Errors
    /// `Store`.
    pub async fn share(&self) -> Result<Option<Limit>, RebootError> {
        let (answer, _) = self.read(&self.group.share(), "read how many of the group may be away").await?;
        Ok(answer.and_then(|answer| value(&answer.node.value).trim().parse().ok()))
    }

    /// Sets that, or takes it back.
    ///
    /// # Errors
    /// `Store`.
    pub async fn put_share(&self, share: Option<Limit>) -> Result<(), RebootError> {
        let (key, doing) = (self.group.share(), "write how many of the group may be away");
        match share {
            Some(share) => {
                let options = PutOptions { value: Some(share.to_string()), ..PutOptions::default() };
                self.client.put(&key, &options).await.map(drop).map_err(RebootError::store(doing))
            }
            None => self.remove(&key, None, doing).await,
        }
    }

    /// What pauses the reboots of a machine, if anything does: the group's pause or its own.
    ///
    /// # Errors
    /// `Store`, `Record`.
    pub async fn pause(&self, id: &MachineId) -> Result<Option<Pause>, RebootError> {
        for key in [self.group.pause(), self.group.pause_of(id)] {
            if let (Some(answer), _) = self.read(&key, "read whether reboots are paused").await? {
                return Ok(Some(parse(&answer.node)?.0));
            }
        }
        Ok(None)
    }

    /// The machines whose own reboots are paused.
    ///
    /// # Errors
    /// `Store`, `Record`.
    pub async fn paused(&self) -> Result<BTreeMap<MachineId, Indexed<Pause>>, RebootError> {
        self.list(&self.group.pauses(), |text| serde_json::from_str(text)).await
    }

    /// What pauses the reboots of the whole group, if anything does.
    ///
    /// # Errors
    /// `Store`, `Record`.
    pub async fn pause_of_group(&self) -> Result<Option<Pause>, RebootError> {
        let (answer, _) = self.read(&self.group.pause(), "read whether reboots are paused").await?;
        answer.map(|answer| Ok(parse(&answer.node)?.0)).transpose()
    }

    /// Pauses the reboots of a machine, or of the whole group.
    ///
    /// # Errors
    /// `Store`.
    pub async fn put_pause(&self, id: Option<&MachineId>, pause: &Pause) -> Result<(), RebootError> {
        let key = id.map_or_else(|| self.group.pause(), |id| self.group.pause_of(id));
        let text =
            serde_json::to_string(pause).map_err(|cause| RebootError::Record { key: key.clone(), cause })?;
        let ttl = pause.until.map(|until| pause.since.seconds_until(until.into()).max(1));
        let options = PutOptions { value: Some(text), ttl, ..PutOptions::default() };
        self.client.put(&key, &options).await.map(drop).map_err(RebootError::store("pause reboots"))
    }

    /// Takes such a pause back. False: there was none.
    ///
    /// # Errors
    /// `Store`.
    pub async fn remove_pause(&self, id: Option<&MachineId>) -> Result<bool, RebootError> {
        let key = id.map_or_else(|| self.group.pause(), |id| self.group.pause_of(id));
        let was = self.read(&key, "read whether reboots are paused").await?.0.is_some();
        self.remove(&key, None, "end the pause of reboots").await?;
        Ok(was)
    }

    /// A key if it exists, and the store's index.
    async fn read(&self, key: &str, doing: &'static str) -> Result<Indexed<Option<Answer>>, RebootError> {
        match self.client.get(key, &GetOptions::linearizable()).await {
            Ok(answer) => {
                let index = answer.index;
                Ok((Some(answer), index))
            }
            Err(error) if error.is_not_found() => Ok((None, error.api().map_or(0, |api| api.index))),
            Err(cause) => Err(RebootError::store(doing)(cause)),
        }
    }

    /// Writes a record. After an unknown outcome the caller just writes it again: only one machine writes it.
    async fn put(
        &self,
        key: &str,
        record: &impl serde::Serialize,
        doing: &'static str,
    ) -> Result<Answer, RebootError> {
        let text = serde_json::to_string(record)
            .map_err(|cause| RebootError::Record { key: key.to_string(), cause })?;
        let options = PutOptions { value: Some(text), ..PutOptions::default() };
        self.client.put(key, &options).await.map_err(RebootError::store(doing))
    }

    async fn remove(&self, key: &str, index: Option<u64>, doing: &'static str) -> Result<(), RebootError> {
        let options = DeleteOptions { prev_index: index, ..DeleteOptions::default() };
        match self.client.delete(key, &options).await {
            Ok(_) => Ok(()),
            Err(error) if error.is_not_found() || error.is_compare_failed() => Ok(()),
            Err(cause) => Err(RebootError::store(doing)(cause)),
        }
    }

    async fn list<T>(
        &self,
        folder: &str,
        parse: impl Fn(&str) -> Result<T, serde_json::Error>,
    ) -> Result<BTreeMap<MachineId, Indexed<T>>, RebootError> {
        let (answer, _) = self.read(folder, "list the records of reboots").await?;
        let mut records = BTreeMap::new();
        for node in answer.into_iter().flat_map(|answer| answer.node.nodes) {
            let name = node.key.rsplit('/').next().unwrap_or_default();
            // A key that is no machine's is somebody else's.
            let Ok(id) = name.parse() else { continue };
            // One that nobody understands is about one machine, and must not keep all others.
            match parse(value(&node.value)) {
                Ok(record) => drop(records.insert(id, (record, node.modified_index))),
                Err(error) => tracing::warn!("{} is not understood and passed over: {error}", node.key),
            }
        }
        Ok(records)
    }
}

fn value(value: &Option<String>) -> &str {
    value.as_deref().unwrap_or_default()
}

fn parse<T: DeserializeOwned>(node: &Node) -> Result<Indexed<T>, RebootError> {
    let record = serde_json::from_str(value(&node.value))
        .map_err(|cause| RebootError::Record { key: node.key.clone(), cause })?;
    Ok((record, node.modified_index))
}

//! Request options and their encoding. As in etcd's clients, conditions go in the query, value and TTL go in the form
//! body, and parameters are sorted by name.

use url::form_urlencoded::Serializer;

use muster_model::tree::MAX_CONTAINS_BYTES;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GetOptions {
    pub recursive: bool,
    pub sorted: bool,
    /// `Some(true)` requests a linearizable read, and `Some(false)` allows a stale local read. `None` leaves the choice
    /// to the server.
    pub quorum: Option<bool>,
    /// If not empty, the store may leave out the files whose key and value contain none of these texts, which must have no
    /// spaces. Only Muster's v2 API does so, and only for texts of [`MAX_CONTAINS_BYTES`] in all.
    pub contains: Vec<String>,
}

impl GetOptions {
    pub fn linearizable() -> Self {
        Self { quorum: Some(true), ..Self::default() }
    }

    pub(super) fn query_string(&self) -> String {
        let mut query = Serializer::new(String::new());
        let contains = self.contains.join(" ");
        let is_usable =
            !self.contains.iter().any(String::is_empty) && (1..=MAX_CONTAINS_BYTES).contains(&contains.len());
        append_optional(&mut query, "contains", is_usable.then_some(contains));
        match self.quorum {
            // Like etcd's client, send all three parameters together.
            Some(quorum) => {
                append_optional(&mut query, "quorum", Some(quorum));
                append_optional(&mut query, "recursive", Some(self.recursive));
                append_optional(&mut query, "sorted", Some(self.sorted));
            }
            None => {
                append_flag(&mut query, "recursive", self.recursive);
                append_flag(&mut query, "sorted", self.sorted);
            }
        }
        query.finish()
    }
}

/// Options for writing a key. All given conditions must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PutOptions {
    /// Value to write; `None` writes an empty value. Must be `None` if `dir` or `refresh` is set.
    pub value: Option<String>,
    /// Seconds until the key expires; `None` makes it permanent.
    pub ttl: Option<u64>,
    /// Makes a directory instead of a file.
    pub dir: bool,
    /// Whether to reset only the TTL, which keeps the value and does not notify watchers. `ttl` must be set. To refresh
    /// a directory, `prev_exist` must also be `Some(true)`.
    pub refresh: bool,
    /// Requires that the key exists (`true`) or does not exist (`false`).
    pub prev_exist: Option<bool>,
    /// If set, the write succeeds only if the key currently has this value. The string must not be empty.
    pub prev_value: Option<String>,
    /// If set, the write succeeds only if the key's `modified_index` equals this index.
    pub prev_index: Option<u64>,
}

impl PutOptions {
    pub(super) fn query_string(&self) -> String {
        let mut query = Serializer::new(String::new());
        append_flag(&mut query, "dir", self.dir);
        append_optional(&mut query, "prevExist", self.prev_exist);
        append_optional(&mut query, "prevIndex", self.prev_index);
        append_optional(&mut query, "prevValue", self.prev_value.as_ref());
        append_flag(&mut query, "refresh", self.refresh);
        query.finish()
    }

    pub(super) fn form_body(&self) -> String {
        let omits_value = self.dir || self.refresh;
        let value =
            if omits_value { self.value.as_deref() } else { Some(self.value.as_deref().unwrap_or_default()) };
        encode_form(value, self.ttl)
    }

    /// Returns whether the write can safely be sent twice. This is true only for a TTL refresh without a `prev_index`
    /// condition. With that condition, the first attempt would change the key's index and the second attempt would fail.
    pub(super) fn is_idempotent(&self) -> bool {
        self.refresh && self.prev_exist != Some(false) && self.prev_index.is_none()
    }
}

/// Options for deleting a key. The server ignores `dir` and `recursive` if `prev_value` or `prev_index` is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// Removes a directory with everything below.
    pub recursive: bool,
    /// Allows deleting an empty directory.
    pub dir: bool,
    /// If set, the key is deleted only if it currently has this value. The string must not be empty.
    pub prev_value: Option<String>,
    /// If set, the key is deleted only if its `modified_index` equals this index.
    pub prev_index: Option<u64>,
}

impl DeleteOptions {
    pub(super) fn query_string(&self) -> String {
        let mut query = Serializer::new(String::new());
        append_flag(&mut query, "dir", self.dir);
        append_optional(&mut query, "prevIndex", self.prev_index);
        append_optional(&mut query, "prevValue", self.prev_value.as_ref());
        append_flag(&mut query, "recursive", self.recursive);
        query.finish()
    }
}

pub(super) fn encode_form(value: Option<&str>, ttl: Option<u64>) -> String {
    let mut form = Serializer::new(String::new());
    append_optional(&mut form, "ttl", ttl);
    append_optional(&mut form, "value", value);
    form.finish()
}

fn append_flag(serializer: &mut Serializer<'_, String>, name: &str, is_set: bool) {
    if is_set {
        serializer.append_pair(name, "true");
    }
}

fn append_optional(serializer: &mut Serializer<'_, String>, name: &str, value: Option<impl ToString>) {
    if let Some(value) = value {
        serializer.append_pair(name, &value.to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_go_into_the_query_and_the_value_into_the_body() {
        let options = PutOptions {
            value: Some("a b&c=d\u{e4}".into()),
            ttl: Some(5),
            prev_value: Some("x y".into()),
            prev_index: Some(7),
            prev_exist: Some(true),
            ..PutOptions::default()
        };
        assert_eq!(options.query_string(), "prevExist=true&prevIndex=7&prevValue=x+y");
        assert_eq!(options.form_body(), "ttl=5&value=a+b%26c%3Dd%C3%A4");
    }

    #[test]
    fn directories_and_refreshes_send_no_value_but_files_always_do() {
        let dir = PutOptions { dir: true, prev_exist: Some(false), ..PutOptions::default() };
        assert_eq!((dir.query_string().as_str(), dir.form_body().as_str()), ("dir=true&prevExist=false", ""));
        let refresh = PutOptions { refresh: true, ttl: Some(9), ..PutOptions::default() };
        assert_eq!(
            (refresh.query_string().as_str(), refresh.form_body().as_str()),
            ("refresh=true", "ttl=9")
        );
        assert_eq!(PutOptions::default().form_body(), "value=");
    }

    #[test]
    fn only_refreshes_without_index_or_create_condition_are_idempotent() {
        let refresh = PutOptions { refresh: true, ttl: Some(9), ..PutOptions::default() };
        assert!(refresh.is_idempotent());
        assert!(PutOptions { prev_exist: Some(true), ..refresh.clone() }.is_idempotent());
        assert!(PutOptions { prev_value: Some("me".into()), ..refresh.clone() }.is_idempotent());
        assert!(!PutOptions { prev_index: Some(3), ..refresh.clone() }.is_idempotent());
        assert!(!PutOptions { prev_exist: Some(false), ..refresh }.is_idempotent());
        assert!(!PutOptions { value: Some("v".into()), ..PutOptions::default() }.is_idempotent());
    }

    #[test]
    fn quorum_is_sent_only_when_it_was_asked_for() {
        assert_eq!(GetOptions::default().query_string(), "");
        assert_eq!(GetOptions::linearizable().query_string(), "quorum=true&recursive=false&sorted=false");
        let all = GetOptions { recursive: true, sorted: true, quorum: Some(false), ..GetOptions::default() };
        assert_eq!(all.query_string(), "quorum=false&recursive=true&sorted=true");
    }

    #[test]
    fn texts_that_a_store_cannot_take_select_everything() {
        let query = |texts: &[&str]| {
            GetOptions { contains: texts.iter().map(|it| it.to_string()).collect(), ..GetOptions::default() }
                .query_string()
        };
        assert_eq!(query(&["/info", "a&b"]), "contains=%2Finfo+a%26b");
        assert_eq!([query(&["a", ""]), query(&["a", &"b".repeat(MAX_CONTAINS_BYTES)])], ["", ""]);
    }
}

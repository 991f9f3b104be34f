//! The macro that turns one declaration of a setting into its configuration key, its listed default and its documentation.

/// Declaration of one setting. `muster config show` takes the default from it, and the tables of `settings.md` are
/// generated from it. A store setting also gets its `ETCD_*` variable and its etcd-compatible flag.
#[derive(Debug)]
pub struct SettingDeclaration {
    /// Name of the key or flag, with `_` in place of `-`.
    pub name: &'static str,
    /// Keys in the section that this setting writes to. Some TLS flags write two keys: one for clients and one
    /// for peers.
    pub keys: &'static [&'static str],
    /// Default value as a user would type it. Empty if there is no constant default.
    pub default: &'static str,
    /// Syntax of etcd's flag of the same name, or `None` if etcd has no such flag.
    pub etcd_syntax: Option<EtcdFlagValueKind>,
    pub help: &'static str,
    /// Markdown that the manual adds to the help text of a flag.
    pub note: &'static str,
}

impl SettingDeclaration {
    /// Returns false for a flag that only sets keys of a nested table.
    pub(crate) fn is_key(&self) -> bool {
        self.keys == [self.name]
    }
}

/// The values that etcd accepts for a flag.
#[derive(Clone, Copy, Debug)]
pub enum EtcdFlagValueKind {
    Switch,
    Text,
    Number,
    Urls,
    Choice(&'static [&'static str]),
}

/// Generates a fragment and its `SETTINGS`. Each setting has the form `name: Type = "default", "meaning in Markdown";`,
/// in which the default is optional. A test checks that the validation applies the same default.
macro_rules! declare_settings {
    (
        $(#[$fragment_attribute:meta])*
        $fragment:ident { $($(#[$attribute:meta])* $key:ident: $type:ty $(= $default:literal)?, $help:literal;)* }
    ) => {
        $(#[$fragment_attribute])*
        #[derive(Clone, Debug, serde::Deserialize)]
        #[serde(deny_unknown_fields)]
        pub struct $fragment {
            $($(#[$attribute])* pub $key: $type,)*
        }

        impl $fragment {
            pub(crate) const SETTINGS: &[$crate::SettingDeclaration] = &[$($crate::SettingDeclaration {
                name: stringify!($key),
                keys: &[stringify!($key)],
                default: concat!($($default)?),
                etcd_syntax: None,
                help: $help,
                note: "",
            }),*];
        }
    };
}

pub(crate) use declare_settings;

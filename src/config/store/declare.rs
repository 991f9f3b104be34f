//! The macro that turns one declaration of a store setting into its configuration key, flag and etcd variable.

/// Generates `StoreFragment`, `StoreTlsFlags` and `STORE_SETTINGS`. Each setting has the form
/// `name: Type = "default", "help", etcd: Syntax, manual: "note";`, in which the default, the etcd syntax and the note are
/// optional.
macro_rules! declare_store_settings {
    (
        keys_with_flags { $(
            $(#[$attribute:meta])*
            $key:ident: $type:ident $(<$item:ident>)? $(= $default:literal)?, $help:literal $(, etcd: $syntax:expr)?
                $(, manual: $note:literal)?;
        )* }
        keys_without_flags { $(
            $file_key:ident: $file_type:ty $(= $file_default:literal)?, $file_help:literal $(, etcd: $file_syntax:expr)?;
        )* }
        tls_flags { $(
            $(#[$tls_attribute:meta])*
            $flag:ident => $($table:ident.$field:ident),+:
                $tls_type:ident $(<$tls_item:ident>)? $(= $tls_default:literal)?, $tls_help:literal, etcd: $tls_syntax:expr;
        )* }
    ) => {
        /// Unvalidated `[store]` settings, from the configuration or from the flags of `muster store`.
        #[derive(Clone, Debug, Default, serde::Deserialize, clap::Args)]
        #[serde(deny_unknown_fields)]
        pub struct StoreFragment {
            $(
                #[arg(long, help = concat!($help $(, " [default: ", $default, "]")?))]
                $(#[$attribute])*
                pub $key: Option<$type $(<$item>)?>,
            )*
            $(#[arg(skip)] pub $file_key: Option<$file_type>,)*
        }

        impl StoreFragment {
            /// Fills unset fields from `base`.
            pub fn merge_over(self, base: Self) -> Self {
                Self { $($key: self.$key.or(base.$key),)* $($file_key: self.$file_key.or(base.$file_key),)* }
            }
        }

        /// Flags of `muster store` that set keys in `[store.tls]` and `[store.peer_tls]`.
        #[derive(Debug, clap::Args)]
        #[command(next_help_heading = "TLS")]
        pub struct StoreTlsFlags {
            $(
                #[arg(long, help = concat!($tls_help $(, " [default: ", $tls_default, "]")?))]
                $(#[$tls_attribute])*
                $flag: Option<$tls_type $(<$tls_item>)?>,
            )*
        }

        impl StoreTlsFlags {
            /// Overrides the TLS settings in `base` with the flags that were given.
            pub fn merge_over(&self, mut base: StoreFragment) -> StoreFragment {
                $(if self.$flag.is_some() {
                    $(base.$table.get_or_insert_default().$field.clone_from(&self.$flag);)+
                })*
                base
            }
        }

        pub const STORE_SETTINGS: &[SettingDeclaration] = &[
            $(declare_store_settings!(@entry $key, [stringify!($key)], [$($default)?], $help, [$($syntax)?] $(, $note)?),)*
            $(declare_store_settings!(
                @entry $file_key, [stringify!($file_key)], [$($file_default)?], $file_help, [$($file_syntax)?]
            ),)*
            $(declare_store_settings!(
                @entry $flag, [$(concat!(stringify!($table), ".", stringify!($field))),+], [$($tls_default)?], $tls_help, [$tls_syntax]
            ),)*
        ];
    };
    (@entry $name:ident, $keys:expr, [$($default:literal)?], $help:literal, [$($syntax:expr)?] $(, $note:literal)?) => {
        SettingDeclaration {
            name: stringify!($name),
            keys: &$keys,
            default: concat!($($default)?),
            etcd_syntax: declare_store_settings!(@option $($syntax)?),
            help: $help,
            note: concat!($($note)?),
        }
    };
    (@option) => { None };
    (@option $value:expr) => { Some($value) };
}

pub(super) use declare_store_settings;

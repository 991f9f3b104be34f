//! The `store.auth_token` and `store.auth_token_ttl` settings, in etcd's syntax.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use super::fragment::setting_default;
use super::urls::setting_error;
use crate::ConfigError;

/// Lifetime of a JWT if the `ttl` option is missing, as in etcd.
const DEFAULT_JWT_TTL: Duration = Duration::from_secs(300);

const JWT_OPTIONS: [&str; 4] = ["sign-method", "priv-key", "pub-key", "ttl"];

/// Kind and lifetime of the tokens that v3 clients receive when they authenticate with a password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthTokenSettings {
    /// Idle timeout of etcd's `simple` tokens, or total lifetime of a JWT.
    pub ttl: Duration,
    /// JWT settings, or `None` if etcd's `simple` tokens are used.
    pub jwt: Option<JwtSettings>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtSettings {
    /// Name of the algorithm in RFC 7518, such as `RS256`.
    pub sign_method: String,
    /// Key for signing JWTs. Without it, the node verifies tokens but issues none.
    pub private_key: Option<PathBuf>,
    pub public_key: Option<PathBuf>,
}

impl AuthTokenSettings {
    pub(super) fn parse(text: Option<&str>, ttl_seconds: Option<u64>) -> Result<Self, ConfigError> {
        let invalid = |reason: &str| setting_error("auth_token", reason);
        let mut parts = text.filter(|text| !text.is_empty()).unwrap_or("simple").split(',');
        let kind = parts.next();
        let mut options = BTreeMap::new();
        for part in parts {
            let option = part.split_once('=').filter(|(name, _)| JWT_OPTIONS.contains(name));
            let (name, value) = option.ok_or_else(|| {
                invalid(&format!("unknown option \"{part}\": expected {}=VALUE", JWT_OPTIONS.join("=, ")))
            })?;
            if options.insert(name, value).is_some() {
                return Err(invalid(&format!("option {name} is given twice")));
            }
        }
        match kind {
            Some("simple") if options.is_empty() => {
                // As in etcd, 0 selects the default.
                let seconds = ttl_seconds.filter(|seconds| *seconds > 0);
                let seconds = seconds.unwrap_or_else(|| setting_default("auth_token_ttl"));
                Ok(Self { ttl: Duration::from_secs(seconds), jwt: None })
            }
            Some("jwt") => Self::from_jwt_options(&options).map_err(invalid),
            _ => Err(invalid("expected \"simple\" or \"jwt,sign-method=RS256,priv-key=FILE\"")),
        }
    }

    fn from_jwt_options(options: &BTreeMap<&str, &str>) -> Result<Self, &'static str> {
        let sign_method = options.get("sign-method").ok_or("jwt needs sign-method, such as RS256")?;
        let [private_key, public_key] =
            ["priv-key", "pub-key"].map(|name| options.get(name).map(PathBuf::from));
        if private_key.is_none() && public_key.is_none() {
            return Err("jwt needs priv-key=FILE, pub-key=FILE or both");
        }
        let ttl = options.get("ttl").map_or(Ok(DEFAULT_JWT_TTL), |text| humantime::parse_duration(text));
        let ttl = ttl.ok().filter(|ttl| ttl.as_secs() > 0).ok_or("ttl must be 1s or more, such as 10m")?;
        Ok(Self {
            ttl,
            jwt: Some(JwtSettings { sign_method: sign_method.to_string(), private_key, public_key }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_syntax_is_parsed() {
        let ttl = |text, seconds| AuthTokenSettings::parse(text, seconds).unwrap().ttl.as_secs();
        assert_eq!([ttl(None, None), ttl(Some("simple"), Some(7)), ttl(None, Some(0))], [300, 7, 300]);
        assert_eq!(ttl(Some("jwt,pub-key=a,sign-method=RS256,ttl=10m"), Some(7)), 600);
        for (text, reason) in [
            ("other", "simple"),
            ("simple,ttl=1s", "simple"),
            ("jwt", "sign-method"),
            ("jwt,sign-method=RS256", "priv-key"),
            ("jwt,key=a", "unknown option"),
            ("jwt,ttl=1s,ttl=2s", "twice"),
            ("jwt,pub-key=a,sign-method=RS256,ttl=soon", "ttl"),
        ] {
            let error = AuthTokenSettings::parse(Some(text), None).unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}

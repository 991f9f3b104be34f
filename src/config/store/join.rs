//! The `store.join` setting: URLs and credentials for joining a cluster.

use url::Url;

use muster_base::util::text::percent_decode;

use super::urls::{parse_urls, setting_error};
use crate::{ConfigError, Credentials};

/// Parses the URLs of the `join` setting. Removes any `user:password@` from them and returns it as the credentials.
/// Fails if two URLs contain different credentials.
pub(super) fn parse_join_urls(given: Vec<String>) -> Result<(Vec<Url>, Option<Credentials>), ConfigError> {
    let mut urls = parse_urls("join", given)?;
    let mut found: Option<Credentials> = None;
    for url in &mut urls {
        let Some(current) = parse_credentials(url)? else { continue };
        if found.as_ref().is_some_and(|earlier| *earlier != current) {
            return Err(setting_error(
                "join",
                "the URLs contain different users or passwords; use the same credentials in each",
            ));
        }
        found = Some(current);
        // Strip the credentials because URLs are displayed. This cannot fail for a URL with a host.
        let removed = url.set_username("").and_then(|()| url.set_password(None));
        removed.map_err(|()| setting_error("join", "a URL with credentials must have a host"))?;
    }
    Ok((urls, found))
}

fn parse_credentials(url: &Url) -> Result<Option<Credentials>, ConfigError> {
    if url.username().is_empty() && url.password().is_none() {
        return Ok(None);
    }
    let username = percent_decode(url.username());
    if username.is_empty() || username.contains(':') {
        return Err(setting_error("join", "the user name in the URL must not be empty or contain a colon"));
    }
    Ok(Some(Credentials { username, password: percent_decode(url.password().unwrap_or_default()) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    type UserAndPassword = Option<(String, String)>;

    fn read(urls: &[&str]) -> Result<(Vec<String>, UserAndPassword), String> {
        let (urls, who) =
            parse_join_urls(urls.iter().map(|url| url.to_string()).collect()).map_err(|e| e.to_string())?;
        Ok((urls.iter().map(Url::to_string).collect(), who.map(|who| (who.username, who.password))))
    }

    fn user_and_password(name: &str, password: &str) -> UserAndPassword {
        Some((name.into(), password.into()))
    }

    #[test]
    fn credentials_are_extracted_from_urls() {
        assert_eq!(read(&["http://h:1"]).unwrap(), (vec!["http://h:1/".into()], None));
        let (urls, found) = read(&["http://h:1", "http://root:p%40%2F%25%3A+&=w@g:2"]).unwrap();
        assert_eq!(
            (urls.join(" ").as_str(), found),
            ("http://h:1/ http://g:2/", user_and_password("root", "p@/%:+&=w"))
        );
        assert_eq!(read(&["http://u@h:1"]).unwrap().1, user_and_password("u", ""));
        assert_eq!(read(&["http://u:p@h:1", "http://u:p@g:1"]).unwrap().1, user_and_password("u", "p"));
    }

    #[test]
    fn errors_hide_the_password() {
        for urls in [
            &["http://u:secret@h:1", "http://u:other@h:1"][..],
            &["http://:secret@h:1"],
            &["http://a%3Ab:secret@h:1"],
            &["http://u:secret@h:1/path"],
            &["http://u:secret@h:port"],
            &["ftp://u:secret@h:1"],
            &["u:secret@h:1"],
        ] {
            let error = read(urls).unwrap_err();
            assert!(!error.contains("secret") && error.contains("store.join"), "{error}");
        }
    }
}

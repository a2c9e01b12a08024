//! The machine's WinHTTP proxy, which services use and `netsh winhttp set proxy` sets.

use holdfast_client::ProxySettings;

/// The registry key of the setting, below `HKEY_LOCAL_MACHINE`.
pub const KEY: &str = r"SOFTWARE\Microsoft\Windows\CurrentVersion\Internet Settings\Connections";
/// The name of the setting's binary registry value.
pub const VALUE: &str = "WinHttpSettings";
/// The flag that selects a named proxy (`PROXY_TYPE_PROXY`).
const USES_PROXY: u32 = 2;

/// The error for a registry value that does not have the format of WinHTTP's setting.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the value is damaged: set the proxy again with netsh winhttp")]
pub struct DamagedSetting;

/// Returns the proxy for HTTPS that the registry value `setting` names, if any. WinHTTP's bypass
/// list has wildcards that `NO_PROXY` lacks, so the result lists the matching hosts of `servers`
/// (each `host:port`) instead.
pub fn proxy(setting: &[u8], servers: &[String]) -> Result<Option<ProxySettings>, DamagedSetting> {
    // Skip the first 8 bytes, which hold a format version and a change counter. The flags follow.
    let mut rest = setting.get(8..).ok_or(DamagedSetting)?;
    if take_number(&mut rest)? & USES_PROXY == 0 {
        return Ok(None);
    }

    let proxies = take_text(&mut rest)?;
    let bypass = take_text(&mut rest)?;
    let proxy = entries(&proxies)
        .find_map(|entry| entry.strip_prefix("https="))
        .or_else(|| entries(&proxies).find(|entry| !entry.contains('=')));
    let Some(proxy) = proxy else { return Ok(None) };

    let proxy = proxy.trim_start_matches("http://").trim_end_matches('/');
    let has_port = proxy.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let url = if has_port { proxy.to_owned() } else { format!("{proxy}:80") };

    let direct: Vec<_> = servers
        .iter()
        .filter_map(|server| Some(server.rsplit_once(':')?.0))
        .filter(|host| is_bypassed(&bypass, host))
        .collect();
    Ok(Some(ProxySettings { url, no_proxy: direct.join(",") }))
}

fn take_number(rest: &mut &[u8]) -> Result<u32, DamagedSetting> {
    let (bytes, tail) = rest.split_first_chunk().ok_or(DamagedSetting)?;
    *rest = tail;
    Ok(u32::from_le_bytes(*bytes))
}

/// Takes a length-prefixed string from the front of `rest`, and returns it in lower case.
fn take_text(rest: &mut &[u8]) -> Result<String, DamagedSetting> {
    let length = usize::try_from(take_number(rest)?).map_err(|_| DamagedSetting)?;
    let (bytes, tail) = rest.split_at_checked(length).ok_or(DamagedSetting)?;
    *rest = tail;
    Ok(String::from_utf8_lossy(bytes).to_ascii_lowercase())
}

fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split([';', ' ', ',']).filter(|entry| !entry.is_empty())
}

fn is_bypassed(bypass: &str, host: &str) -> bool {
    let host = host.to_ascii_lowercase();
    entries(bypass).any(|pattern| match pattern {
        "<local>" => !host.contains(['.', ':']),
        pattern => matches_wildcards(pattern, &host),
    })
}

/// Returns true if `text` matches `pattern`, in which `*` matches any characters.
fn matches_wildcards(pattern: &str, text: &str) -> bool {
    // The first part must be a prefix and the last part a suffix. The parts between them must occur
    // in order.
    let mut parts = pattern.split('*');

    // The first part always exists, because `split` yields at least one.
    let Some(mut rest) = text.strip_prefix(parts.next().unwrap_or_default()) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };

    for part in parts {
        let Some((_, tail)) = rest.split_once(part) else { return false };
        rest = tail;
    }
    rest.ends_with(last)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a panic fails the test")]
mod tests {
    use super::*;

    fn setting(flags: u32, proxies: &str, bypass: &str) -> Vec<u8> {
        let mut bytes = [0x18, 0, flags].map(u32::to_le_bytes).concat();
        for text in [proxies, bypass] {
            bytes.extend(u32::try_from(text.len()).unwrap().to_le_bytes());
            bytes.extend(text.bytes());
        }
        bytes
    }

    #[test]
    fn the_proxy_for_https_is_chosen() {
        for (flags, proxies, expected) in [
            (1, "", None),
            (1, "unused:8080", None),
            (3, "proxy:8080", Some("proxy:8080")),
            (3, "HTTP://Proxy/", Some("proxy:80")),
            (3, "http=a:1;https=b:2", Some("b:2")),
            (3, "http=a:1 c:3", Some("c:3")),
            (3, "http=a:1", None),
        ] {
            let settings = proxy(&setting(flags, proxies, ""), &[]).unwrap();
            assert_eq!(settings.map(|settings| settings.url).as_deref(), expected, "{proxies}");
        }
    }

    #[test]
    fn servers_on_the_bypass_list_are_reached_directly() {
        let servers = ["keys:1", "Keys1.corp.example:1", "10.1.2.3:1"].map(str::to_owned);
        for (bypass, direct) in [
            ("", ""),
            ("<local>", "keys"),
            ("*.CORP.example;10.*", "Keys1.corp.example,10.1.2.3"),
            ("keys*.*.example", "Keys1.corp.example"),
            ("corp.example;10.1.2;keys*s", ""),
            ("*", "keys,Keys1.corp.example,10.1.2.3"),
        ] {
            let settings = proxy(&setting(3, "proxy:1", bypass), &servers).unwrap().unwrap();
            assert_eq!(settings.no_proxy, direct, "{bypass}");
        }
    }

    #[test]
    fn a_truncated_setting_is_an_error() {
        let whole = setting(3, "proxy:1", "<local>");
        for length in 0..whole.len() {
            assert_eq!(proxy(&whole[..length], &[]).err(), Some(DamagedSetting), "{length}");
        }
    }
}

//! The checks that keep other sites and other users of the machine away from the page and its controls.

use std::net::IpAddr;

use hyper::StatusCode;
use hyper::header::HeaderMap;
use hyper::http::uri::Authority;

use super::Refusal;

/// Refuses a request whose `Host` is not a loopback name.
///
/// A site can point its own name at 127.0.0.1 (DNS rebinding), and its scripts could then read the responses. Any port
/// is accepted, because an SSH tunnel changes it.
pub fn check_host(headers: &HeaderMap) -> Result<(), Refusal> {
    let authority = only(headers, "host").filter(|host| !host.contains('@')).and_then(|host| host.parse().ok());
    let is_loopback = |authority: Authority| {
        let name = authority.host();
        let ip = name.trim_matches(['[', ']']).parse::<IpAddr>();
        name.eq_ignore_ascii_case("localhost") || ip.is_ok_and(|ip| ip.is_loopback())
    };
    match authority.is_some_and(is_loopback) {
        true => Ok(()),
        false => Err(forbidden("the Host header must name a loopback address; open the URL that kvctl printed")),
    }
}

/// Refuses a request without the token. Any user of the machine can connect to a loopback port.
pub fn check_token(headers: &HeaderMap, token: &str) -> Result<(), Refusal> {
    match only(headers, "x-ringkv-token").is_some_and(|given| is_same_secret(given, token)) {
        true => Ok(()),
        false => Err(forbidden("the token is missing or wrong; open the whole URL that kvctl printed")),
    }
}

/// Refuses a `POST` unless it comes from the page itself, and is JSON.
pub fn check_post(headers: &HeaderMap) -> Result<(), Refusal> {
    let origin = only(headers, "origin").and_then(|origin| origin.strip_prefix("http://"));
    if !origin.zip(only(headers, "host")).is_some_and(|(origin, host)| origin.eq_ignore_ascii_case(host)) {
        return Err(forbidden("the Origin header must be that of the page; nothing has changed"));
    }
    let media_type = only(headers, "content-type").and_then(|value| value.split(';').next());
    if !media_type.is_some_and(|media_type| media_type.trim().eq_ignore_ascii_case("application/json")) {
        return Err(Refusal::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "the Content-Type must be application/json"));
    }
    Ok(())
}

fn forbidden(error: &str) -> Refusal {
    Refusal::new(StatusCode::FORBIDDEN, error)
}

/// Returns the value of a header that occurs exactly once.
fn only<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let mut values = headers.get_all(name).iter();
    values.next().filter(|_| values.next().is_none())?.to_str().ok()
}

/// Compares in a time that does not depend on the position of the first difference.
fn is_same_secret(given: &str, secret: &str) -> bool {
    let difference = given.bytes().zip(secret.bytes()).fold(0, |bits, (a, b)| std::hint::black_box(bits | (a ^ b)));
    difference == 0 && given.len() == secret.len() && !secret.is_empty()
}

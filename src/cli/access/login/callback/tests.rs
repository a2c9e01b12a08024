//! Tests of the requests that browsers make during a login, and of the responses.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

/// The other fields of the portal's response.
const REST: &str = "actor=ad%2FS-1-5&expires_ms=7";

fn granted() -> AuthorizationResponse {
    AuthorizationResponse::Granted {
        code: "c1".to_owned(),
        actor: "ad/S-1-5".to_owned(),
        expires_ms: 7,
    }
}

/// Sends a request to the port and returns the whole response.
async fn ask(port: u16, request: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let (line, headers) = request.split_once('\n').unwrap_or((request, ""));
    let request = format!("{line} HTTP/1.1\r\nHost: 127.0.0.1\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();

    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

/// Serves a pending login while `browser` runs with the port and the login's `state`. Returns the
/// first authorization response.
async fn with_pending_login(browser: impl AsyncFnOnce(u16, &str)) -> Option<AuthorizationResponse> {
    let callback = Callback::listen(0).await.unwrap();
    let port = callback.port;
    let state = "s1";
    let (sender, mut answers) = mpsc::channel(1);

    tokio::select! {
        Err(error) = callback.serve(state, sender) => panic!("{error}"),
        () = browser(port, state) => answers.try_recv().ok(),
    }
}

#[tokio::test]
async fn response_with_wrong_state_is_rejected_and_login_keeps_waiting() {
    let answer = with_pending_login(async |port, state| {
        for query in ["code=c0&state=older", "code=c0", "error=access_denied", ""] {
            let page = ask(port, &format!("GET /callback?{query}")).await;
            assert!(page.starts_with("HTTP/1.1 400") && page.contains("another state"), "{page}");
        }

        let page = ask(port, &format!("GET /callback?code=c1&state={state}&{REST}")).await;
        assert!(page.starts_with("HTTP/1.1 200") && page.contains("no-store"), "{page}");
    });

    assert_eq!(answer.await, Some(granted()));
}

#[tokio::test]
async fn unrelated_browser_requests_are_answered_and_ignored() {
    let answer = with_pending_login(async |port, state| {
        // A preconnected socket that is never used.
        let idle = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        assert!(ask(port, "GET /favicon.ico").await.starts_with("HTTP/1.1 404"));

        let callback = format!("/callback?code=c1&state={state}");
        // Chrome's Private Network Access preflight request.
        let headers =
            "\nOrigin: https://idp.example\r\nAccess-Control-Request-Private-Network: true\r\n";
        let page = ask(port, &format!("OPTIONS {callback}{headers}")).await;
        assert!(page.starts_with("HTTP/1.1 204"), "{page}");
        for allowed in [
            "access-control-allow-origin: https://idp.example",
            "access-control-allow-private-network: true",
        ] {
            assert!(page.contains(allowed), "{page}");
        }

        assert!(ask(port, &format!("HEAD {callback}")).await.starts_with("HTTP/1.1 405"));
        drop(idle);
    });

    assert!(answer.await.is_none());
}

#[tokio::test]
async fn prefetching_browser_gets_each_page_and_first_code_is_used() {
    let answer = with_pending_login(async |port, state| {
        for code in ["c1", "c2", "c3"] {
            let page = ask(port, &format!("GET /callback?code={code}&state={state}&{REST}")).await;
            assert!(page.starts_with("HTTP/1.1 200"), "{page}");
        }
    });

    assert_eq!(answer.await, Some(granted()));
}

#[tokio::test]
async fn cancellation_is_delivered_as_the_response() {
    let answer = with_pending_login(async |port, state| {
        let page = ask(port, &format!("GET /callback?error=access_denied&state={state}")).await;
        assert!(page.starts_with("HTTP/1.1 200") && page.contains("terminal"), "{page}");
    });

    assert_eq!(answer.await, Some(AuthorizationResponse::Cancelled));
}

//! What browsers ask for around a login, and what they get.

use holdfast_auth::oidc::{LoginClient, LoginSecret, Metadata};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

/// Asks the port, and gets the whole answer.
async fn ask(port: u16, request: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let (line, headers) = request.split_once('\n').unwrap_or((request, ""));
    let request = format!("{line} HTTP/1.1\r\nHost: 127.0.0.1\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

/// A login that waits at a port, while `browser` does what it does there with the port and the state of the login. With the
/// first answer that came of it.
async fn visited(browser: impl AsyncFnOnce(u16, &str)) -> Option<Answer> {
    let metadata: Metadata = serde_json::from_value(serde_json::json!({
        "issuer": "https://idp.example", "jwks_uri": "https://idp.example/keys",
        "authorization_endpoint": "https://idp.example/authorize", "token_endpoint": "https://idp.example/token",
    }))
    .unwrap();
    let client = LoginClient {
        issuer: "https://idp.example".parse().unwrap(),
        client_id: "cli".to_owned(),
        scope: "openid".to_owned(),
        resource: None,
    };
    let callback = Callback::listen(0).await.unwrap();
    let port = callback.listener.local_addr().unwrap().port();
    assert_eq!(callback.url(), format!("http://127.0.0.1:{port}/callback"));
    let login =
        Login::new(&LoginSecret::draw(), &metadata, client, callback.url().to_owned()).unwrap();
    let state = login.url().split("&state=").nth(1).unwrap().split('&').next().unwrap();
    let (sender, mut answers) = mpsc::channel(1);
    tokio::select! {
        Err(error) = callback.serve(&login, sender) => panic!("{error}"),
        () = browser(port, state) => answers.try_recv().ok(),
    }
}

#[tokio::test]
async fn an_answer_to_another_login_gets_a_page_that_says_so_and_the_right_one_is_waited_for() {
    let answer = visited(async |port, state| {
        for other in ["code=c0&state=older", "code=c0", "error=access_denied", ""] {
            let page = ask(port, &format!("GET /callback?{other}")).await;
            assert!(page.starts_with("HTTP/1.1 400") && page.contains("another state"), "{page}");
        }
        let page = ask(port, &format!("GET /callback?code=c1&state={state}")).await;
        assert!(page.starts_with("HTTP/1.1 200") && page.contains("no-store"), "{page}");
    });
    assert_eq!(*answer.await.unwrap().unwrap(), "c1");
}

#[tokio::test]
async fn what_browsers_ask_besides_is_answered_and_counts_for_nothing() {
    let answer = visited(async |port, state| {
        // A connection that is opened ahead and never used.
        let idle = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        assert!(ask(port, "GET /favicon.ico").await.starts_with("HTTP/1.1 404"));
        let callback = format!("/callback?code=c1&state={state}");
        // Chrome asks whether a page of the internet may lead to this machine.
        let asks =
            "\nOrigin: https://idp.example\r\nAccess-Control-Request-Private-Network: true\r\n";
        let page = ask(port, &format!("OPTIONS {callback}{asks}")).await;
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
async fn a_browser_that_loads_the_page_ahead_gets_it_each_time_and_the_first_code_counts() {
    let answer = visited(async |port, state| {
        for code in ["c1", "c2", "c3"] {
            let page = ask(port, &format!("GET /callback?code={code}&state={state}")).await;
            assert!(page.starts_with("HTTP/1.1 200"), "{page}");
        }
    });
    assert_eq!(*answer.await.unwrap().unwrap(), "c1");
}

#[tokio::test]
async fn a_refusal_of_the_provider_is_an_answer() {
    let answer = visited(async |port, state| {
        let page = ask(port, &format!("GET /callback?error=access_denied&state={state}")).await;
        assert!(page.starts_with("HTTP/1.1 200") && page.contains("terminal"), "{page}");
    });
    let refused = answer.await.unwrap().unwrap_err();
    assert_eq!(refused.to_string(), "the provider refused: access_denied");
}

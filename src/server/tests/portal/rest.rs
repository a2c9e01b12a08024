//! Tests of the HTTP API with a service account. `tests/login/api` tests it with outside clients.

use holdfast_core::crypto::{service_token, system_rng};
use serde_json::json;

use super::browser::Page;
use super::*;

const FIND: &str = "/api/v1/keys?term=03030303";

impl Portal {
    /// Creates an account with the role help-desk, and returns a token that is valid for an hour.
    async fn service_token(&self) -> String {
        let mut admin = AdminServiceClient::new(self.running.alice().await);
        let new_id = || uuid::Uuid::new_v4().to_string();
        let account = "service/tickets".to_owned();

        let grant = v1::GrantRoleRequest {
            request_id: new_id(),
            grantee: account.clone(),
            role: v1::Role::HelpDesk.into(),
            groups: Vec::new(),
        };
        admin.grant_role(grant).await.unwrap();

        let token = service_token::generate(&mut system_rng());
        let digest = service_token::digest(&token).to_vec().into();
        let ttl_ms = 3_600_000;
        let issue = v1::IssueServiceTokenRequest { request_id: new_id(), account, digest, ttl_ms };
        admin.issue_service_token(issue).await.unwrap();
        token.to_string()
    }

    /// Sends a POST request if there is a body, and else a GET request. A proxy has given all
    /// requests the same id.
    async fn call_api(&self, token: &str, path: &str, body: Option<&Value>) -> Page {
        let request = http::Request::builder()
            .method(if body.is_some() { "POST" } else { "GET" })
            .uri(path)
            .header(AUTHORIZATION, format!("Bearer {token}"))
            .header(CONTENT_TYPE, "application/json")
            .header("x-request-id", "07".repeat(16));
        self.browser().send(request, body.map(Value::to_string).unwrap_or_default()).await
    }
}

fn disclosure() -> (String, Value) {
    let path = format!("/api/v1/keys/{PROTECTOR}/disclose");
    (path, json!({ "reason": "LOST_PIN", "user": "CORP\\bob" }))
}

#[track_caller]
fn assert_problem(page: &Page, status: u16, reason: &str) {
    assert_eq!(page.headers[CONTENT_TYPE], "application/problem+json", "{}", page.body);
    let problem = page.json();
    assert_eq!((page.status, &problem["reason"]), (status, &reason.into()), "{}", page.body);
    assert_eq!(problem["status"], status);
}

#[tokio::test]
async fn service_account_discloses_once_despite_a_retry_until_its_token_expires() {
    let portal = Portal::start().await;
    let token = portal.service_token().await;
    let (path, body) = disclosure();

    for repeated in [false, true] {
        let disclosed = portal.call_api(&token, &path, Some(&body)).await.json();
        assert_eq!(disclosed["recovery_key"], portal.secret.as_str());
        assert_eq!(disclosed["repeated"], repeated);
    }
    assert_eq!(disclosures(&portal), ["ok", "repeated"]);

    let forged = portal.call_api(&format!("{token}0"), FIND, None).await;
    assert_problem(&forged, 401, "SERVICE_TOKEN_INVALID");

    portal.running.bench.clock.forward(Duration::from_secs(3601));
    assert_problem(&portal.call_api(&token, FIND, None).await, 401, "SERVICE_TOKEN_INVALID");
}

#[tokio::test]
async fn mistake_gets_a_problem_that_names_its_field_and_discloses_nothing() {
    let portal = Portal::start().await;
    let token = portal.service_token().await;
    let (path, body) = disclosure();

    for (path, body, field) in [
        ("/api/v1/devices?pageToken=1", None, "pageToken"),
        ("/api/v1/devices?page_token=1", None, "page_token"),
        ("/api/v1/devices?page_size=1001", None, "page_size"),
        ("/api/v1/keys", None, "query"),
        (path.as_str(), Some(json!({ "reason": 1 })), "reason"),
        (path.as_str(), Some(json!({ "reason": "", "reason_text": "x" })), "reason"),
        (path.as_str(), Some(json!([])), "body"),
    ] {
        let page = portal.call_api(&token, path, body.as_ref()).await;
        assert_problem(&page, 400, "INVALID_FIELD");
        assert_eq!(page.json()["field"], field, "{}", page.body);
    }

    assert_problem(&portal.call_api(&token, "/api/v2/keys", None).await, 404, "NOT_FOUND");
    assert_problem(&portal.call_api(&token, &path, None).await, 405, "METHOD_NOT_ALLOWED");

    let page = portal.call_api(&token, &format!("/keys/{PROTECTOR}/disclose"), Some(&body)).await;
    assert!(page.status == 401 && page.body.contains("/api/v1"), "{}", page.body);
    assert!(disclosures(&portal).is_empty());
}

#[tokio::test]
async fn service_account_is_no_second_factor() {
    let portal = Portal::start_with("oidc.second_factor_amr = ['otp']", |_| ()).await;
    let token = portal.service_token().await;
    let (path, body) = disclosure();

    assert_eq!(portal.call_api(&token, FIND, None).await.status, 200);
    let refused = portal.call_api(&token, &path, Some(&body)).await;
    assert_problem(&refused, 403, "SECOND_FACTOR_REQUIRED");
}

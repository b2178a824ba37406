//! Signing in and out: redirects, the rate limit and the end of a login.

use test_support::store_test;

use super::{Console, READ_TOKEN, WRITE_TOKEN, http::Client};

#[store_test(mongodb, sql)]
async fn sign_in_never_redirects_off_site() {
    let console = Console::new().await;
    let client = Client::anonymous(&console);
    let redirect = async |target: &str| {
        let form = format!("token={READ_TOKEN}&next={target}&to={target}");
        let response = client.post(&format!("/login?to={target}"), &form).await;
        response.header("location").unwrap().to_owned()
    };
    for target in [
        "/%09/host",
        "/%0A/host",
        "/%0D%0ALocation:%20//host",
        "/%00/host",
        "/%20/host",
        "%09//host",
        "//host",
        "/%2Fhost",
        "/%5Chost",
        "%5C%5Chost",
        "/%2509/host",
        "/%252Fhost",
        "/.//host",
        "/%EF%BC%8Fhost",
        "https://host",
        "javascript:alert(1)",
    ] {
        assert_eq!(redirect(target).await, "/", "{target}");
    }
    assert_eq!(redirect("/rows%3Fstate%3Ddead").await, "/rows?state=dead");
}

#[store_test(mongodb, sql)]
async fn sign_out_ends_copied_cookie() {
    let console = Console::new().await;
    let client = Client::sign_in(&console, WRITE_TOKEN).await;
    let other_login = Client::sign_in(&console, WRITE_TOKEN).await;
    let forged = "action=pause&sink=shop&csrf_token=wrong";
    assert_eq!(client.post("/api/actions", forged).await.status, 403);

    assert_eq!(client.post("/logout", "").await.status, 303);
    assert_eq!(client.get("/api/actions").await.status, 401);
    assert_eq!(other_login.get("/api/actions").await.status, 200);
}

#[store_test(mongodb, sql)]
async fn failed_sign_ins_are_logged_and_limited() {
    let console = Console::new().await;
    let operator = Client::sign_in(&console, WRITE_TOKEN).await;
    let script = Client::bearer(&console, READ_TOKEN);
    assert_eq!(script.get("/api/actions").await.status, 200);

    // The form and bearer tokens share one limit.
    let attacker = Client::anonymous(&console);
    for attempt in 0..5 {
        let form = format!("token=guess-form-{attempt}");
        assert_eq!(attacker.post("/login", &form).await.status, 403);
        let bearer = Client::bearer(&console, &format!("guess-bearer-{attempt}"));
        assert_eq!(bearer.get("/api/actions").await.status, 401);
    }
    // A correct guess must look like a wrong one.
    for token in ["guess-again", WRITE_TOKEN, READ_TOKEN] {
        let response = attacker.post("/login", &format!("token={token}")).await;
        assert_eq!(response.status, 429);
        assert_eq!(response.header("retry-after"), Some("60"));
        let bearer = Client::bearer(&console, token);
        assert_eq!(bearer.get("/api/actions").await.status, 429);
    }
    assert_eq!(operator.get("/api/actions").await.status, 200);

    console.sidecar.wait_for_log("blocked=true").await;
    let lines = console.sidecar.logs("console sign-in failed");
    assert_eq!(lines.len(), 10);
    assert!(lines.iter().all(|line| line.contains("client=127.0.0.1")));
    for secret in ["guess-", WRITE_TOKEN, READ_TOKEN] {
        assert!(console.sidecar.logs(secret).is_empty(), "{secret}");
    }
}

/// Otherwise a link on another site could replace a visitor's login, or use up their attempts.
#[store_test(mongodb, sql)]
async fn configured_tokens_are_not_accepted_in_links() {
    let console = Console::new().await;
    let form = Client::anonymous(&console).get("/login").await.body;
    assert!(
        form.contains("name=\"token\"") && !form.contains("data-accepts-link"),
        "{form}"
    );
}

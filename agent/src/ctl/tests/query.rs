//! Tests of `query`.

use std::time::Duration;

use ha_engine::postgres::user_query::{Answer, Kind, Refusal};
use ha_engine::settings::Secret;

use crate::ctl::databases::Outcome;
use crate::ctl::testing::{DEMO, Tool};

fn rows() -> Outcome {
    let columns = [("one", Kind::Integer), ("nothing", Kind::Text), ("yes", Kind::Boolean)];
    Outcome::Rows(Answer {
        columns: columns.map(|(name, kind)| (name.to_owned(), kind)).to_vec(),
        rows: vec![vec![Some("1".to_owned()), None, Some("t".to_owned())]],
    })
}

/// An unknown format prints nothing.
#[tokio::test(start_paused = true)]
async fn rows_are_printed_in_every_known_format() {
    let mut tool = Tool::with(&DEMO).await.database("10.0.0.1", Ok(rows()));
    for (format, text) in [
        ("tsv", "one\tnothing\tyes\n1\tNone\tTrue\n"),
        ("json", "[{\"one\": 1, \"nothing\": null, \"yes\": true}]\n"),
        ("yaml", "- nothing: null\n  one: 1\n  'yes': true\n\n"),
        (
            "pretty",
            "+-----+---------+------+\n| one | nothing | yes  |\n+-----+---------+------+\n| 1   | None    | True |\n+-----+---------+------+\n",
        ),
        ("xml", ""),
    ] {
        assert_eq!(tool.run(&["query", "demo", "-c", "SELECT", "--format", format]).await.printed, text, "{format}");
    }
    assert!(tool.run(&["query", "demo", "-c", "SELECT", "--delimiter", ";"]).await.printed.starts_with("one;nothing;yes\n"));
}

/// Must hold: T4-2
#[tokio::test(start_paused = true)]
async fn query_and_connection_errors_are_printed_as_rows() {
    let refusal = Refusal { code: Some("42601".to_owned()), message: "syntax error".to_owned() };
    let mut tool = Tool::with(&DEMO).await.database("10.0.0.1", Err(refusal)).database("10.0.0.2", Ok(Outcome::AnotherRole));
    for (options, message) in [
        (&[][..], "ERROR, SQLSTATE: 42601"),
        (&["-m", "pg2"], "ERROR, SQLSTATE: connection refused "),
        (&["-m", "nosuch"], "No connection to member nosuch is available"),
        (&["-r", "replica"], "No connection to role 'replica' is available"),
    ] {
        let arguments: Vec<&str> = ["query", "demo", "-c", "SELEC"].into_iter().chain(options.iter().copied()).collect();
        let outcome = tool.run(&arguments).await;
        assert_eq!(outcome.printed, format!("2030-01-01 12:00:00\t{message}\n"), "{options:?}");
        assert!(outcome.failure.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn missing_or_conflicting_query_options_are_rejected() {
    let mut tool = Tool::with(&DEMO).await;
    for (options, message) in [
        (&[][..], "You need to specify either --command or --file"),
        (&["-c", "SELECT", "-f", "x"], "--file and --command are mutually exclusive options"),
        (&["-c", "SELECT", "-r", "leader", "-m", "pg0"], "--role and --member are mutually exclusive options"),
    ] {
        let arguments: Vec<&str> = ["query", "demo"].into_iter().chain(options.iter().copied()).collect();
        assert_eq!(tool.run(&arguments).await.error(), message);
    }
}

/// Must hold: `query --username`, `query --dbname`, `query --password`, `query --watch`, `query -W`
#[tokio::test(start_paused = true)]
async fn watched_query_repeats_with_given_credentials() {
    let mut tool = Tool::with(&DEMO).await.database("10.0.0.1", Ok(rows())).answering(&["secret"]);
    let arguments = ["query", "demo", "-c", "SELECT", "-U", "alice", "-d", "shop", "--password", "-W"];
    let watched = tokio::time::timeout(Duration::from_secs(5), tool.run(&arguments)).await;
    assert!(watched.is_err(), "the command repeats until it is cancelled");

    assert_eq!(tool.printed_so_far(), format!("Password: {}", "one\tnothing\tyes\n1\tNone\tTrue\n".repeat(3)), "at 0, 2 and 4 seconds");
    let logins = tool.logins();
    assert_eq!(logins.len(), 3);
    for login in logins {
        let password = login.password.as_ref().map(Secret::expose);
        assert_eq!((login.user.as_deref(), password, login.dbname.as_deref()), (Some("alice"), Some("secret"), Some("shop")));
    }
}

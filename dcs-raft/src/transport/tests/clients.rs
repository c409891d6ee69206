//! Tests for client requests and responses.

use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;

use super::strangers::{connect_as_client, encoded};
use super::*;

#[tokio::test]
async fn out_of_order_responses_match_their_requests() {
    let secured = security(Some("secret"), None).await;
    let server = TestServer::open(&secured).await;
    let client = server.client(&secured).await;
    let wait = wait();
    let mut first = Box::pin(client.request(&wait, test_deadline()));
    assert!(futures::poll!(&mut first).is_pending());
    let texts: Vec<_> = (0..30).map(|number| number.to_string()).collect();
    let requests: Vec<_> = texts.iter().map(|text| echo(text)).collect();
    let responses = futures::future::join_all(requests.iter().map(|request| client.request(request, test_deadline()))).await;
    for (text, response) in texts.iter().zip(responses) {
        assert_eq!(response.unwrap(), echoed(text));
    }
    assert!(futures::poll!(&mut first).is_pending());
    server.handler.open.add_permits(1);
    assert_eq!(first.await.unwrap(), Response::Done);
}

#[tokio::test]
async fn requests_beyond_the_concurrency_limit_are_queued() {
    let plain = plain().await;
    let server = TestServer::open(&plain).await;
    let client = server.client(&plain).await;
    let wait = wait();
    let all = futures::future::join_all((0..200).map(|_| client.request(&wait, test_deadline())));
    let open = async {
        server.handler.waiting.acquire_many(64).await.unwrap().forget();
        server.serves(&plain).await;
        assert_eq!(server.handler.waiting.available_permits(), 0, "more are answered at once");
        server.handler.open.add_permits(200);
    };
    let (responses, ()) = tokio::join!(all, open);
    assert!(responses.into_iter().all(|response| response.unwrap() == Response::Done));
}

#[tokio::test]
async fn cancelled_request_leaves_connection_usable() {
    let secured = security(Some("secret"), None).await;
    let server = TestServer::open(&secured).await;
    let client = server.client(&secured).await;
    // Cancel requests both before they are sent and while the server handles them.
    let wait = wait();
    drop(client.request(&wait, test_deadline()));
    for _ in 0..10 {
        let mut request = Box::pin(client.request(&wait, test_deadline()));
        assert!(futures::poll!(&mut request).is_pending());
        drop(request);
        let arrived = async { server.handler.waiting.acquire().await.unwrap().forget() };
        tokio::select! {
            response = client.request(&wait, test_deadline()) => panic!("answered: {response:?}"),
            () = arrived => {}
        }
    }
    // The late responses have no receiver.
    server.handler.open.add_permits(100);
    assert_eq!(client.request(&echo("mine"), test_deadline()).await.unwrap(), echoed("mine"));
    assert!(client.has_no_pending_requests());
}

#[tokio::test]
async fn request_timeout_has_unknown_outcome() {
    let plain = plain().await;
    let server = TestServer::open(&plain).await;
    let client = server.client(&plain).await;
    let error = client.request(&wait(), Deadline::after(Duration::from_secs(1))).await.unwrap_err();
    assert!(matches!(error, RequestError::Unanswered(TransportError::Deadline(_))), "{error:?}");
    assert_eq!(client.request(&echo("next"), test_deadline()).await.unwrap(), echoed("next"));
}

#[tokio::test]
async fn server_shutdown_fails_pending_requests_immediately() {
    let plain = plain().await;
    let server = TestServer::open(&plain).await;
    let client = server.client(&plain).await;
    let wait = wait();
    let go = async {
        server.handler.waiting.acquire().await.unwrap().forget();
        server.listener.stop().await;
    };
    let (response, ()) = tokio::join!(client.request(&wait, test_deadline()), go);
    assert!(matches!(response, Err(RequestError::Unanswered(TransportError::Closed))), "{response:?}");
    eventually("the end of the connection", || client.is_closed()).await;
    let error = client.request(&wait, test_deadline()).await.unwrap_err();
    assert!(matches!(error, RequestError::NotSent(TransportError::Closed)), "{error:?}");
}

#[tokio::test]
async fn client_disconnect_cancels_its_requests() {
    let plain = plain().await;
    let server = TestServer::open(&plain).await;
    let client = server.client(&plain).await;
    let wait = wait();
    let arrived = async { server.handler.waiting.acquire().await.unwrap().forget() };
    tokio::select! {
        response = client.request(&wait, test_deadline()) => panic!("answered: {response:?}"),
        () = arrived => {}
    }
    drop(client);
    eventually("the end of the work", || Arc::strong_count(&server.handler.working) == 1).await;
}

#[tokio::test]
async fn stalled_client_does_not_delay_other_clients() {
    let plain = plain().await;
    let server = TestServer::open(&plain).await;
    let mut slow = connect_as_client(&server).await;
    for number in 0..64_u64 {
        slow.write_all(&encoded(&(number, Request::Status))).await.unwrap();
    }
    slow.readable().await.unwrap();
    server.serves(&plain).await;
    assert!(server.handler.waiting.available_permits() < 64, "answers pile up");
}

#[tokio::test]
async fn oversized_request_or_response_returns_an_error() {
    let plain = plain().await;
    let server = TestServer::open(&plain).await;
    let client = server.client(&plain).await;
    let error = client.request(&echo(&"x".repeat(65 << 20)), test_deadline()).await.unwrap_err();
    assert!(matches!(error, RequestError::NotSent(TransportError::TooLarge { .. })), "{error:?}");
    let response = client.request(&Request::Discover, test_deadline()).await.unwrap();
    assert!(matches!(&response, Response::Refused(reason) if reason.contains("too large")));
    assert_eq!(client.request(&echo("small"), test_deadline()).await.unwrap(), echoed("small"));
}

#[tokio::test]
async fn connect_fails_on_closed_port_or_silent_server() {
    let plain = plain().await;
    let silent = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = Address::from(silent.local_addr().unwrap());
    let error = ClientConnection::open(&address, &plain, Deadline::after(Duration::from_millis(50))).await.unwrap_err();
    assert!(matches!(error, TransportError::Deadline(_)), "{error}");
    drop(silent);
    let error = ClientConnection::open(&address, &plain, test_deadline()).await.unwrap_err();
    assert!(matches!(error, TransportError::Connect { .. }), "{error}");
}

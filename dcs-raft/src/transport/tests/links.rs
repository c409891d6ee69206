//! Tests for connections between nodes.

use tokio::net::TcpListener;

use super::*;

/// Polls until the links return the `wanted` report for node 2.
async fn reported(links: &PeerLinks, wanted: LinkReport) {
    eventually(&format!("{wanted:?}"), || links.take_reports().contains(&(NodeId(2), wanted))).await;
}

fn snapshot(index: u64) -> PeerFrame {
    let snapshot = crate::message::SnapshotData { index, state: vec![7; 3 << 20], ..Default::default() };
    PeerFrame::Raft(RaftMessage { snapshot: Some(snapshot), ..RaftMessage::default() })
}

#[tokio::test]
async fn thread_without_runtime_can_send_frames() {
    let plain = plain().await;
    let mut server = TestServer::open(&plain).await;
    let links = links(1, &plain);
    let peers = BTreeMap::from([(NodeId(1), "127.0.0.1:1".to_owned()), (NodeId(2), server.address().to_string())]);
    let links = std::thread::spawn(move || {
        links.set_peers(&peers);
        links.send(NodeId(2), raft(1));
        links.send(NodeId(3), raft(2));
        links
    });
    // Receive before joining: `join` would block this runtime, which has to make the connection.
    assert_eq!(server.next_frame().await, (NodeId(1), raft(1)));
    let links = links.join().unwrap();
    assert_eq!(links.status().into_keys().collect::<Vec<_>>(), [NodeId(2)], "a node has no link to itself");
}

#[tokio::test]
async fn frames_and_snapshots_arrive_in_order() {
    let secured = security(Some("secret"), None).await;
    let mut server = TestServer::open(&secured).await;
    let links = links_to(&server.address(), &secured);
    let mut sent: Vec<_> = (1..100).map(raft).collect();
    sent.insert(50, snapshot(50));
    for frame in &sent {
        links.send(NodeId(2), frame.clone());
    }
    for frame in sent {
        let (from, received) = server.next_frame().await;
        assert_eq!(from, NodeId(1));
        assert!(received == frame, "another frame than was sent");
    }
    reported(&links, LinkReport::SnapshotSent).await;
}

#[tokio::test]
async fn send_to_unresponsive_peer_drops_frames_without_blocking() {
    let plain = plain().await;
    // This listener accepts the connection but never responds.
    let mute = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let links = links_to(&mute.local_addr().unwrap().into(), &plain);
    let (_tcp, _) = test_deadline().bound("a connection", mute.accept()).await.unwrap().unwrap();
    links.send(NodeId(2), snapshot(1));
    for index in 0..10_000 {
        links.send(NodeId(2), raft(index));
    }
    assert!(links.take_reports().contains(&(NodeId(2), LinkReport::SnapshotLost)));
    assert!(!is_connected(&links));
}

#[tokio::test]
async fn stalled_peer_does_not_delay_other_peers() {
    let plain = plain().await;
    let mut reading = TestServer::open(&plain).await;
    let stuck = TestServer::open(&plain).await;
    let links = links(1, &plain);
    links.set_peers(&BTreeMap::from([(NodeId(2), stuck.address().to_string()), (NodeId(3), reading.address().to_string())]));
    // The stuck server's handler buffers 1000 frames and then blocks. The socket buffers hold some more.
    for index in 0..30 {
        links.send(NodeId(2), snapshot(index));
    }
    for index in 0..20_000 {
        links.send(NodeId(2), raft(index));
    }
    links.send(NodeId(3), raft(1));
    assert_eq!(reading.next_frame().await, (NodeId(1), raft(1)));
}

#[tokio::test]
async fn link_reconnects_after_peer_restart() {
    let secured = security(Some("secret"), None).await;
    let mut server = TestServer::open(&secured).await;
    let address = server.address();
    let links = links_to(&address, &secured);
    links.send(NodeId(2), raft(1));
    assert_eq!(server.next_frame().await, (NodeId(1), raft(1)));

    server.listener.stop().await;
    eventually("the end of the connection", || !is_connected(&links)).await;
    reported(&links, LinkReport::FramesLost).await;

    let mut server = TestServer::open_with(&address.to_string(), &secured, Limits::default()).await;
    eventually("a new connection", || is_connected(&links)).await;
    links.send(NodeId(2), raft(2));
    assert_eq!(server.next_frame().await, (NodeId(1), raft(2)));
}

#[tokio::test]
async fn rejected_link_logs_the_reason_and_retries() {
    let (logs, _guard) = Logs::capture();
    let plain = plain().await;
    let server = TestServer::open(&plain).await;
    *lock(&server.handler.refuse) = Some("this is another cluster");
    let links = links_to(&server.address(), &plain);
    logs.shows("cannot connect to a Raft peer: the peer refused: this is another cluster").await;
    logs.shows("rejected a Raft peer: this is another cluster").await;
    assert!(!is_connected(&links));
    *lock(&server.handler.refuse) = None;
    eventually("a welcome", || is_connected(&links)).await;
    assert_eq!(logs.count("the peer refused"), 1, "{}", logs.text());
}

#[tokio::test]
async fn set_peers_adds_moves_and_removes_links() {
    let plain = plain().await;
    let (mut here, mut there) = (TestServer::open(&plain).await, TestServer::open(&plain).await);
    let links = links_to(&here.address(), &plain);
    links.send(NodeId(2), raft(1));
    assert_eq!(here.next_frame().await, (NodeId(1), raft(1)));

    links.set_peers(&BTreeMap::from([(NodeId(2), there.address().to_string())]));
    links.send(NodeId(2), raft(2));
    assert_eq!(there.next_frame().await, (NodeId(1), raft(2)));

    let peers = BTreeMap::from([(NodeId(2), there.address().to_string()), (NodeId(3), here.address().to_string())]);
    links.set_peers(&peers);
    assert!(links.status()[&NodeId(2)].connected, "a link that stays the same is not disturbed");
    links.send(NodeId(3), raft(3));
    assert_eq!(here.next_frame().await, (NodeId(1), raft(3)));

    links.set_peers(&BTreeMap::new());
    assert_eq!(links.status(), BTreeMap::new());
    links.send(NodeId(2), raft(4));
    eventually("the end of all connections", || [&here, &there].iter().all(|server| server.listener.peers() == 0)).await;
}

#[tokio::test]
async fn new_peer_connection_closes_the_old_one() {
    let plain = plain().await;
    let mut server = TestServer::open(&plain).await;
    let older = links_to(&server.address(), &plain);
    eventually("the first connection", || is_connected(&older)).await;
    let newer = links_to(&server.address(), &plain);
    reported(&older, LinkReport::FramesLost).await;
    drop(older);
    eventually("the newer one to stay", || is_connected(&newer)).await;
    newer.send(NodeId(2), raft(1));
    assert_eq!(server.next_frame().await, (NodeId(1), raft(1)));
}

#[tokio::test]
async fn link_status_reports_last_contact() {
    let plain = plain().await;
    let server = TestServer::open(&plain).await;
    // Bound but not listening, so that no other test takes the port.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let unused = socket.local_addr().unwrap();
    let links = links_to(&unused.into(), &plain);
    assert_eq!(links.status()[&NodeId(2)], LinkStatus { connected: false, last_contact: None });
    // The peer is unreachable from here, but its frames arrive.
    links.heard(NodeId(2));
    let heard = links.status()[&NodeId(2)];
    assert!(!heard.connected && heard.last_contact.is_some(), "{heard:?}");
    // An address change keeps the time of the last contact. A successful handshake also counts as contact.
    links.set_peers(&BTreeMap::from([(NodeId(2), server.address().to_string())]));
    assert!(links.status()[&NodeId(2)].last_contact.is_some());
    eventually("a connection", || is_connected(&links)).await;
}

#[tokio::test]
async fn links_connect_by_ipv6_address_and_host_name() {
    let plain = plain().await;
    for bind in ["localhost:0", "[::1]:0"] {
        if bind.starts_with('[') && TcpListener::bind(bind).await.is_err() {
            not_run::this_test("there is no IPv6 here");
            continue;
        }
        let mut server = TestServer::open_with(bind, &plain, Limits::default()).await;
        let host = bind.rsplit_once(':').unwrap().0;
        // If the name has several addresses, the listener binds one and the link tries them all.
        let address = format!("{host}:{}", server.listener.local_address().port()).parse().unwrap();
        let links = links_to(&address, &plain);
        links.send(NodeId(2), raft(1));
        assert_eq!(server.next_frame().await, (NodeId(1), raft(1)));
    }
}

#[tokio::test]
async fn unresolvable_or_invalid_peer_address_is_logged() {
    let (logs, _guard) = Logs::capture();
    let plain = plain().await;
    let links = links(1, &plain);
    links.set_peers(&BTreeMap::from([(NodeId(2), "nowhere.invalid:1".to_owned()), (NodeId(3), "db3".to_owned())]));
    logs.shows("cannot resolve `nowhere.invalid`").await;
    logs.shows("`db3` is not an address: the port is missing").await;
}

#[tokio::test]
async fn port_in_use_error_names_the_address() {
    let plain = plain().await;
    let server = TestServer::open(&plain).await;
    let handler = Arc::clone(&server.handler) as Arc<dyn Accept>;
    let error = Listener::start(&server.address(), plain, handler, Limits::default()).await.unwrap_err();
    assert!(error.to_string().contains(&server.address().to_string()), "{error}");
}

#[tokio::test]
async fn only_a_disconnected_link_follows_a_reported_address() {
    let plain = plain().await;
    let (mut listed, mut moved) = (TestServer::open(&plain).await, TestServer::open(&plain).await);
    let members = BTreeMap::from([(NodeId(2), listed.address().to_string())]);
    let links = links_to(&listed.address(), &plain);
    eventually("a connection", || is_connected(&links)).await;
    links.introduce(NodeId(2), &moved.address().to_string());
    links.send(NodeId(2), raft(1));
    assert_eq!(listed.next_frame().await, (NodeId(1), raft(1)));

    listed.listener.stop().await;
    eventually("the end of the connection", || !is_connected(&links)).await;
    links.introduce(NodeId(2), &moved.address().to_string());
    links.set_peers(&members);
    links.send(NodeId(2), raft(2));
    assert_eq!(moved.next_frame().await, (NodeId(1), raft(2)));
}

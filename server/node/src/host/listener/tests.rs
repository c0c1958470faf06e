use super::*;
use crate::config::{Config, Flags};
use ringkv_wire::address::Address;
use std::sync::Arc;

async fn secured_port() -> (Tls, TcpListener, Address) {
    let config = Config::load(Flags { tls: true, ..Flags::default() }).expect("valid flags");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("a bound port").into();
    (Tls::new(&config).expect("a certificate").expect("secured"), listener, address)
}

fn hello() -> Hello {
    Hello::client(Default::default(), Default::default())
}

/// A node that is short of CPU must finish a late handshake, because a retry would be just as late.
#[tokio::test]
async fn link_opens_although_its_handshake_waits_longer_than_a_hello_may() {
    let (tls, listener, address) = secured_port().await;
    let pacer = Arc::new(Pacer::default());
    let accept = async {
        let (socket, from) = listener.accept().await.unwrap();
        let starter = pacer.clone();
        tokio::spawn(async move {
            tokio::time::sleep(HELLO_TIMEOUT + Duration::from_millis(50)).await;
            starter.run().await
        });
        let (mut stream, transport, _) = await_hello(socket, from.ip(), Some(&tls), &pacer).await.unwrap();
        stream.send(&Hello { status: HandshakeStatus::Accepted, ..hello() }.encode()).await.unwrap();
        transport
    };
    let dialer = Tls::link_dialer(Some(&tls));
    let (transport, dialed) = tokio::join!(accept, dialer.dial(&address, hello()));
    assert!(matches!((transport, dialed.unwrap().0.key_exchange()), (Transport::Certified(_), Some("X25519"))));
}

#[tokio::test]
async fn only_a_node_claims_the_queue_of_a_node() {
    let (tls, listener, address) = secured_port().await;
    let credential = ringkv_net::Credential::new(tls.identity().borrow().pins.to_vec(), [0; 32]);
    for (dialer, is_node) in
        [(Tls::dialer(Some(&tls)), true), (Tls::dialer(None).with_credential(Some(credential)), false)]
    {
        let claim = async { Offer::read(listener.accept().await.unwrap().0).await.unwrap().claims_node() };
        assert_eq!(tokio::join!(claim, dialer.dial(&address, hello())).0, is_node);
    }
}

#[tokio::test]
async fn worker_runs_the_handshake_without_the_main_thread() {
    let (tls, listener, address) = secured_port().await;
    assert!(tls.workers().start(7).is_ok() && tls.workers().pick().is_none());
    tls.workers().start(8).unwrap();
    let client = TcpStream::connect(address.to_string()).await.unwrap();
    let (socket, from) = listener.accept().await.unwrap();
    let identity = tls.identity().borrow().clone();
    let mut accepted = Box::pin(tls.workers().pick().unwrap().await_hello(socket, from.ip(), Some(tls.clone())));
    assert!((&mut accepted).now_or_never().is_none());
    let mut stream = identity.connect(client).await.unwrap();
    stream.send(&hello().encode()).await.unwrap();
    assert!(matches!(accepted.await, Ok((_, Transport::Certified(_), Some(_)))));
}

use super::*;
use crate::link::contract::link_contract;
use crate::rpc::tests::rpc_contract;

fn pair() -> (Halves, Halves) {
    let memory =
        crate::shared::Memory::get().expect("this kernel has memfd").file().try_clone_to_owned().unwrap();
    let (ours, theirs) = tokio::net::UnixStream::pair().unwrap();
    let [ours, theirs] = [ours, theirs].map(|stream| UnixSocket::new(stream).unwrap());
    (client(ours, LinkOptions::of_tests()), server(theirs, memory, LinkOptions::of_tests()))
}

#[tokio::test]
async fn local_links_keep_the_links_contract() {
    let (client, server) = pair();
    assert_eq!(link_contract(client, server).await, 24);
}

#[tokio::test]
async fn local_links_carry_rpc() {
    let (client, server) = pair();
    assert_eq!(rpc_contract(client, server).await, 55);
}

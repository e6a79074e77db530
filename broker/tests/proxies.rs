//! Proxies between a client and the brokers, which act like NAT devices, load balancers and port-forwards.
//! They run until the test's runtime ends.

use std::{collections::HashMap, net::SocketAddr, sync::Arc};

use sequor_broker::testing::Cluster;
use sequor_client::protocol::BrokerId;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream, UdpSocket},
};

/// Returns the address at which a broker listens.
pub(crate) fn address_of(cluster: &Cluster, broker: BrokerId) -> SocketAddr {
    let (_, address) = cluster.dir().brokers().iter().find(|(id, _)| *id == broker).unwrap();
    address.as_socket_addr().unwrap()
}

/// Starts a UDP proxy, and returns its address. `route` is called once for each source port that sends a QUIC packet.
/// It returns the destination of that port's datagrams, or `None` to drop them.
pub(crate) async fn udp_proxy(mut route: impl FnMut() -> Option<SocketAddr> + Send + 'static) -> SocketAddr {
    let front = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
    let address = front.local_addr().unwrap();
    tokio::spawn(async move {
        let mut routes = HashMap::new();
        let mut datagram = vec![0; 1 << 16];
        loop {
            let (length, source) = front.recv_from(&mut datagram).await.unwrap();
            // Ignore the one byte with which a client probes for a closed port.
            if length > 1 && !routes.contains_key(&source) {
                let back = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
                tokio::spawn(forward_responses(Arc::clone(&back), Arc::clone(&front), source));
                routes.insert(source, (back, route()));
            }
            if let Some((back, Some(destination))) = routes.get(&source) {
                back.send_to(&datagram[..length], destination).await.unwrap();
            }
        }
    });
    address
}

async fn forward_responses(back: Arc<UdpSocket>, front: Arc<UdpSocket>, client: SocketAddr) {
    let mut datagram = vec![0; 1 << 16];
    while let Ok(length) = back.recv(&mut datagram).await {
        front.send_to(&datagram[..length], client).await.unwrap();
    }
}

/// Starts a TCP proxy to the first of the `backends` that accepts a connection, and returns its address. Nothing
/// listens on the same UDP port, as with a port-forward.
pub(crate) async fn tcp_proxy(backends: Vec<SocketAddr>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (mut front, _) = listener.accept().await.unwrap();
            let Ok(mut back) = TcpStream::connect(&backends[..]).await else { continue };
            front.set_nodelay(true).and(back.set_nodelay(true)).unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut front, &mut back).await });
        }
    });
    address
}

//! A proxy to one node, for UDP and TCP, that can silently drop everything.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

pub struct Cable {
    pub at: SocketAddr,
    pub cut: Arc<AtomicBool>,
    pub tcp: Arc<AtomicUsize>,
    pub tcp_broken: tokio::sync::watch::Sender<bool>,
}

impl Cable {
    pub async fn to(target: SocketAddr) -> Self {
        let (udp, tcp) = loop {
            let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            if let Ok(tcp) = TcpListener::bind(udp.local_addr().unwrap()).await {
                break (Arc::new(udp), tcp);
            }
        };
        let at = udp.local_addr().unwrap();
        let cut = Arc::new(AtomicBool::new(false));
        let (tcp_broken, _) = tokio::sync::watch::channel(false);
        let connections = Arc::new(AtomicUsize::new(0));
        tokio::spawn(carry_udp(udp, target, cut.clone()));
        tokio::spawn(carry_tcp(tcp, target, cut.clone(), connections.clone(), tcp_broken.subscribe()));
        Self { at, cut, tcp: connections, tcp_broken }
    }
}

async fn carry_udp(udp: Arc<UdpSocket>, target: SocketAddr, cut: Arc<AtomicBool>) {
    let mut there: HashMap<SocketAddr, Arc<UdpSocket>> = HashMap::new();
    let mut buf = vec![0; 65_536];
    loop {
        let Ok((len, from)) = udp.recv_from(&mut buf).await else { continue };
        let up = match there.get(&from) {
            Some(up) => up.clone(),
            None => {
                let up = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
                tokio::spawn(carry_back(up.clone(), udp.clone(), from, cut.clone()));
                there.insert(from, up.clone());
                up
            }
        };
        if !cut.load(Ordering::SeqCst) {
            let _ = up.send_to(&buf[..len], target).await;
        }
    }
}

async fn carry_back(up: Arc<UdpSocket>, udp: Arc<UdpSocket>, to: SocketAddr, cut: Arc<AtomicBool>) {
    let mut buf = vec![0; 65_536];
    while let Ok((len, _)) = up.recv_from(&mut buf).await {
        if !cut.load(Ordering::SeqCst) {
            let _ = udp.send_to(&buf[..len], to).await;
        }
    }
}

async fn carry_tcp(
    tcp: TcpListener,
    target: SocketAddr,
    cut: Arc<AtomicBool>,
    connections: Arc<AtomicUsize>,
    broken: tokio::sync::watch::Receiver<bool>,
) {
    loop {
        let (mut near, _) = tcp.accept().await.unwrap();
        let cut = cut.clone();
        let connections = connections.clone();
        let mut broken = broken.clone();
        tokio::spawn(async move {
            let mut far = TcpStream::connect(target).await.unwrap();
            connections.fetch_add(1, Ordering::SeqCst);
            let cut = async {
                while !cut.load(Ordering::SeqCst) {
                    tokio::time::sleep(std::time::Duration::from_millis(1)).await;
                }
            };
            tokio::select! {
                _ = tokio::io::copy_bidirectional(&mut near, &mut far) => return,
                _ = broken.wait_for(|b| *b) => return,
                () = cut => {}
            }
            // Cut: both ends stay open but receive nothing.
            let _ = broken.wait_for(|b| *b).await;
        });
    }
}

//! The calls of the kubelet.

use super::DRIVER;
use super::messages::{
    GetPluginInfoResponse, KNOWS_SINGLE_NODE_MODES, NoFields, NodeGetCapabilitiesResponse,
    NodeGetInfoResponse, NodeServiceCapability, PluginInfo, ProbeResponse, RegistrationStatus, Rpc,
};
use super::volumes::Volumes;
use crate::kubernetes::source::failed;
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixListener;
use tonic::Status;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic_prost::ProstCodec;

const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

pub async fn serve(listener: UnixListener, volumes: Arc<Volumes>) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let volumes = volumes.clone();
        let service = service_fn(move |request| answer(volumes.clone(), request).map(Ok::<_, Infallible>));
        tokio::spawn(
            http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service),
        );
    }
}

async fn answer(volumes: Arc<Volumes>, request: Request<Incoming>) -> Response<Body> {
    let name = DRIVER.to_owned();
    let path = request.uri().path().to_owned();
    match path.as_str() {
        "/pluginregistration.Registration/GetInfo" => reply(
            request,
            PluginInfo { kind: "CSIPlugin".into(), name, supported_versions: vec!["1.0.0".into()] },
        ),
        "/pluginregistration.Registration/NotifyRegistrationStatus" => {
            call(request, |status: RegistrationStatus| {
                if status.plugin_registered {
                    tracing::info!("registered with the kubelet")
                } else {
                    tracing::error!(error = status.error, "the kubelet has refused this plugin")
                }
                std::future::ready(Ok(NoFields {}))
            })
        }
        "/csi.v1.Identity/GetPluginInfo" => {
            reply(request, GetPluginInfoResponse { name, vendor_version: env!("CARGO_PKG_VERSION").into() })
        }
        "/csi.v1.Identity/GetPluginCapabilities" => reply(request, NoFields {}),
        "/csi.v1.Identity/Probe" => {
            reply(request, ProbeResponse { ready: Some(volumes.node.mount().is_ok()) })
        }
        "/csi.v1.Node/NodeGetInfo" => {
            reply(request, NodeGetInfoResponse { node_id: volumes.machine.clone() })
        }
        "/csi.v1.Node/NodeGetCapabilities" => {
            let capabilities =
                vec![NodeServiceCapability { rpc: Some(Rpc { kind: KNOWS_SINGLE_NODE_MODES }) }];
            reply(request, NodeGetCapabilitiesResponse { capabilities })
        }
        "/csi.v1.Node/NodePublishVolume" => call(request, move |asked| volumes.clone().publish(asked)),
        "/csi.v1.Node/NodeUnpublishVolume" => call(request, move |asked| volumes.clone().unpublish(asked)),
        // To answer before the request is read would reset the stream, and some clients then lose the status.
        _ => call(request, move |NoFields {}| {
            let status = Status::unimplemented(format!("this plugin does not have {path}"));
            std::future::ready(Err::<NoFields, _>(status))
        }),
    }
    .await
}

fn reply(
    request: Request<Incoming>,
    answer: impl Message + Clone + 'static,
) -> BoxFuture<'static, Response<Body>> {
    call(request, move |NoFields {}| std::future::ready(Ok(answer.clone())))
}

/// `work` runs to its end even if the kubelet gives up, so that it leaves nothing half done.
fn call<Q, A, F>(
    request: Request<Incoming>,
    work: impl Fn(Q) -> F + Send + 'static,
) -> BoxFuture<'static, Response<Body>>
where
    Q: Message + Default + 'static,
    A: Message + 'static,
    F: Future<Output = Result<A, Status>> + Send + 'static,
{
    let service = tower::service_fn(move |request: tonic::Request<Q>| {
        tokio::spawn(work(request.into_inner())).map(|ended| ended.map_err(failed)?.map(tonic::Response::new))
    });
    async move { Grpc::new(ProstCodec::<A, Q>::default()).unary(service, request).await }.boxed()
}

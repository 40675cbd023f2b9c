//! The guide's recipes for `with_lock` in a handler.

use test_support::doubles::gate::Gate;
use tonic::codec::Codec;
use tonic::service::AxumBody;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower_redis_lock::{
    AcquireError, KeyError, LockError, Locker, LostReason, Rejection, StoreError, StoreErrorKind, lock_key,
};

use crate::accounts::{DebitReply, ImportRow};
use crate::import::all_amounts;
use crate::{Duration, Transfers, locker, serve, transfer};

struct ShipRequest {
    order: u64,
}

type ShipReply = DebitReply;

struct Shop {
    locker: Locker,
    db: Gate,
}

impl Shop {
    async fn ship(&self, call: Request<ShipRequest>) -> Result<Response<ShipReply>, Status> {
        let (db, id) = (self.db.clone(), call.get_ref().order);
        let reply = self.locker.with_lock(&lock_key!("order", id)?, |_held| ship_order(db, id)).await??;
        Ok(Response::new(reply))
    }

    async fn import(&self, id: u64, call: Request<Streaming<ImportRow>>) -> Result<DebitReply, Status> {
        let db = self.db.clone();
        test_support::recipe!("guide/hyper_and_tonic.md", "// before the lock");
        Ok(reply)
    }
}

async fn ship_order(db: Gate, _id: u64) -> Result<ShipReply, Status> {
    book(db, vec![]).await
}

async fn book(db: Gate, amounts: Vec<i64>) -> Result<DebitReply, Status> {
    db.pass().await;
    Ok(DebitReply { balance: amounts.iter().sum() })
}

// For tonic 0.11, whose `http` types differ from this crate's, so `Status::from_header_map` cannot replace it.
test_support::recipe!("reference/compatibility.md", "fn to_status");

#[tokio::test]
async fn handler_answers_aborted_like_the_layer_and_internal_once_its_work_has_begun() {
    let shop = Shop { locker: locker(Duration::ZERO), db: Gate::new() };
    let ship = async || shop.ship(Request::new(ShipRequest { order: 7 })).await.unwrap_err();
    let (channel, _) = serve(&shop.locker, Transfers::default()).await;
    let busy = shop.locker.acquire_unsupervised(&lock_key!("account", 7).unwrap()).await.unwrap();
    let of_layer = transfer(channel, 7, 8).await.unwrap_err();
    assert!(!of_layer.metadata().contains_key("retry-after"));
    busy.release().await.unwrap();

    let second = async {
        shop.db.until_started(1).await;
        let status = ship().await;
        assert_eq!((status.code(), status.message()), (Code::Aborted, of_layer.message()));
        shop.locker.drain(Duration::ZERO).await
    };
    assert_eq!(tokio::join!(ship(), second).0.code(), Code::Internal);
    assert_eq!(ship().await.code(), Code::Unavailable);
}

#[test]
fn each_error_converts_into_the_status_that_the_recipe_for_older_versions_gives() {
    fn code(error: impl Into<Status> + Into<Rejection> + Clone) -> Code {
        let (status, by_hand): (Status, _) = (error.clone().into(), to_status(error));
        assert_eq!((status.code(), status.message()), (by_hand.code(), by_hand.message()));
        status.code()
    }
    let store = StoreError::new(StoreErrorKind::Timeout, "no reply");
    assert_eq!(code(KeyError::Missing), Code::InvalidArgument);
    assert_eq!(code(AcquireError::Store(store.clone())), Code::Unavailable);
    assert_eq!(code(LockError::Store(store.clone())), Code::Internal);
    assert_eq!((code(store), code(LostReason::Deleted)), (Code::Internal, Code::Internal));
    assert_eq!(code(Rejection::Overloaded), Code::ResourceExhausted);
}

#[tokio::test]
async fn silent_client_stream_does_not_block_its_key() {
    let shop = Shop { locker: locker(Duration::ZERO), db: Gate::new() };
    let rows = |body| {
        let decoder = ProstCodec::<DebitReply, ImportRow>::default().decoder();
        Request::new(Streaming::new_request(decoder, body, None, None))
    };
    let silent = AxumBody::from_stream(tokio_stream::pending::<Result<Vec<u8>, Status>>());
    let last_row_of_5 = AxumBody::from(vec![0, 0, 0, 0, 4, 8, 5, 16, 1]);
    shop.db.open_for(1);
    tokio::select! {
        biased;
        reply = shop.import(7, rows(silent)) => panic!("{reply:?}"),
        reply = shop.import(7, rows(last_row_of_5)) => assert_eq!(reply.unwrap().balance, 5),
    }
}

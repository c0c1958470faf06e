//! A small web shop on axum. Sessions have a TTL, carts are sets in an eventual keyspace, and orders are typed values
//! under compound keys. The shop has no passwords: anyone can log in under any name.
//!
//! Run with `cargo run -p ringkv --example shop`, which starts a test cluster.
//! To use your own cluster, append `-- ringkv://HOST:PORT`.
//!
//! ```console
//! $ session="session: $(curl -X POST localhost:3000/login/ada)"
//! $ curl -H "$session" -X PUT localhost:3000/cart/tea
//! $ curl -H "$session" -X PUT localhost:3000/orders/1
//! $ curl -H "$session" localhost:3000/orders
//! ```

use axum::extract::{FromRequestParts, Path, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use axum::{Json, Router};
use ringkv::eventual::{Resolve, Set, Versioned};
use ringkv::{Advice, Client, ErrorKind, Typed};
use ringkv_testing::TestCluster;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::net::TcpListener;

const SESSION_TTL: Duration = Duration::from_secs(30 * 60);

#[derive(Clone)]
struct Shop {
    sessions: Typed<User>,
    carts: Set,
    orders: Typed<Order>,
}

#[derive(Serialize, Deserialize)]
struct User(String);

#[derive(Serialize, Deserialize)]
struct Order {
    number: u64,
    items: Vec<String>,
}

struct Failure(StatusCode);

impl From<ringkv::Error> for Failure {
    fn from(error: ringkv::Error) -> Failure {
        eprintln!("{error}");
        Failure(match (error.kind(), error.advice()) {
            (ErrorKind::InvalidInput, _) => StatusCode::BAD_REQUEST,
            (_, Advice::FixRequest) => StatusCode::INTERNAL_SERVER_ERROR,
            // Every request of the shop is safe to repeat, even after an unknown outcome.
            _ => StatusCode::SERVICE_UNAVAILABLE,
        })
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        self.0.into_response()
    }
}

impl FromRequestParts<Shop> for User {
    type Rejection = Failure;

    async fn from_request_parts(request: &mut Parts, shop: &Shop) -> Result<User, Failure> {
        let id = request.headers.get("session").and_then(|id| id.to_str().ok()).unwrap_or_default();
        shop.sessions.get(("session", id)).await?.ok_or(Failure(StatusCode::UNAUTHORIZED))
    }
}

async fn log_in(shop: State<Shop>, Path(name): Path<String>) -> Result<String, Failure> {
    let id = format!("{:032x}", rand::random::<u128>());
    shop.sessions.put(("session", &id), User(name)).ttl(SESSION_TTL).await?;
    Ok(id)
}

fn items(cart: &Versioned) -> Vec<String> {
    cart.values.iter().map(|item| String::from_utf8_lossy(item).into()).collect()
}

async fn show_cart(shop: State<Shop>, User(user): User) -> Result<Json<Vec<String>>, Failure> {
    Ok(Json(items(&shop.carts.members(user).await?)))
}

async fn add_to_cart(shop: State<Shop>, User(user): User, Path(item): Path<String>) -> Result<(), Failure> {
    match shop.carts.add(user, item).await {
        // A write on fewer than W nodes is stored, and spreads by itself.
        Err(error) if error.advice() != Advice::Proceed => Err(error.into()),
        _ => Ok(()),
    }
}

/// Turns the cart into an order. The caller chooses the number, so a repeated request orders nothing twice.
async fn check_out(shop: State<Shop>, User(user): User, Path(number): Path<u64>) -> Result<StatusCode, Failure> {
    let key = ("order", &user, number);
    let cart = shop.carts.members(&user).await?;
    if cart.values.is_empty() {
        return Ok(shop.orders.get(key).await?.map_or(StatusCode::CONFLICT, |_| StatusCode::OK));
    }
    match shop.orders.put(key, Order { number, items: items(&cart) }).if_absent().await {
        Err(error) if error.is_condition_failed() => return Ok(StatusCode::OK),
        written => written?,
    };
    // The context spares what another device has added since the read. A failure here leaves items in the cart.
    for item in &cart.values {
        shop.carts.remove(&user, item, &cart.context).await?;
    }
    Ok(StatusCode::CREATED)
}

/// Returns the user's first 100 orders, by number.
async fn list_orders(shop: State<Shop>, User(user): User) -> Result<Json<Vec<Order>>, Failure> {
    let rows = shop.orders.scan(("order", user)).limit(100).collect().await?;
    Ok(Json(rows.into_iter().map(|(_, order)| order).collect()))
}

async fn app(client: &Client) -> ringkv::Result<Router> {
    client.create_keyspace("shop").if_absent().await?;
    client.create_keyspace("shop-carts").eventual(Resolve::Set).if_absent().await?;
    let strong = client.keyspace("shop").await?;
    let shop = Shop { sessions: strong.typed(), carts: client.set("shop-carts").await?, orders: strong.typed() };
    Ok(Router::new()
        .route("/login/{name}", post(log_in))
        .route("/cart", get(show_cart))
        .route("/cart/{item}", put(add_to_cart))
        .route("/orders", get(list_orders))
        .route("/orders/{number}", put(check_out))
        .with_state(shop))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut test_cluster = None;
    let client = match std::env::args().nth(1) {
        Some(url) => ringkv::connect(url).await?,
        None => test_cluster.insert(TestCluster::start(3)?).client().await?,
    };
    let app = app(&client).await?;
    let listener = TcpListener::bind("127.0.0.1:3000").await?;
    println!("the shop is at http://{}", listener.local_addr()?);
    Ok(axum::serve(listener, app).await?)
}

#[tokio::test]
async fn customer_orders_each_cart_once() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let cluster = TestCluster::start(1).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let client = cluster.client().await.unwrap();
    tokio::spawn(axum::serve(listener, app(&client).await.unwrap()).into_future());
    let send = async |request: &str, session: &str| {
        let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
        let mut reply = String::new();
        stream.write_all(format!("{request} HTTP/1.0\r\nsession: {session}\r\n\r\n").as_bytes()).await.unwrap();
        stream.read_to_string(&mut reply).await.unwrap();
        let (head, body) = reply.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse::<u16>().unwrap(), body.to_owned())
    };
    let ada = &*send("POST /login/ada", "").await.1;
    let ad = &*send("POST /login/ad", "").await.1;
    for (request, session, status, body) in [
        ("GET /cart", "unknown", 401, ""),
        ("PUT /orders/10", ada, 409, ""),
        ("PUT /cart/tea", ada, 200, ""),
        ("PUT /orders/10", ada, 201, ""),
        ("PUT /cart/milk", ada, 200, ""),
        ("PUT /orders/10", ada, 200, ""),
        ("GET /cart", ada, 200, r#"["milk"]"#),
        ("PUT /orders/9", ada, 201, ""),
        ("GET /orders", ada, 200, r#"[{"number":9,"items":["milk"]},{"number":10,"items":["tea"]}]"#),
        ("GET /orders", ad, 200, "[]"),
    ] {
        assert_eq!(send(request, session).await, (status, body.into()), "{request}");
    }
}

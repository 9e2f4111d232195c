//! Builds configurations whose ZeroMQ sockets have only the keys that they need.

use weida_testkit::{Gateway, free_port};

/// Starts a gateway with a weida listener and these tables. All peers may do everything.
pub async fn start(tables: &[String]) -> Gateway {
    let base = format!(
        "[gateway]\ndata_dir = \"data\"\n[admin]\nbind = \"127.0.0.1:{}\"\n\
         [[listener]]\nname = 'weida'\nprotocol = 'weida'\nbind = '127.0.0.1:0'\n\
         [[acl]]\nprincipals = ['peer:*']\nlistener = 'weida'\n\
         publish = ['*']\nsubscribe = ['*']\n",
        free_port()
    );
    Gateway::run(&(base + &tables.concat())).await
}

/// Returns the tables of a socket that allows everything.
pub fn listener(name: &str, pattern: &str) -> String {
    format!(
        "[[listener]]\nname = '{name}'\nprotocol = 'zmq'\nbind = 'tcp://127.0.0.1:0'\n\
         pattern = '{pattern}'\nauth = ['anonymous']\n\
         [[acl]]\nprincipals = ['anonymous']\nlistener = '{name}'\n\
         publish = ['']\nsubscribe = ['']\n"
    )
}

/// Returns a route between two ends. Each is the name of a socket, a weida path or URL, or the keys
/// of a table.
pub fn route(name: &str, from: &str, to: &str) -> String {
    let [from, to] = [from, to].map(|end| match end {
        _ if end.contains('=') => end.to_owned(),
        _ if end.contains('/') => format!("weida = '{end}'"),
        _ => format!("socket = '{end}'"),
    });
    format!("[[route]]\nname = '{name}'\nfrom = {{ {from} }}\nto = {{ {to} }}\n")
}

/// Returns the endpoint that the named socket has bound.
pub async fn endpoint(gateway: &Gateway, name: &str) -> String {
    format!("tcp://{}", gateway.address(name).await)
}

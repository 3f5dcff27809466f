//! Builds the first server of `docs/actix.md` in a new project, with only the printed commands. Only the port differs.

use std::{iter, process::Command};

use support::{example::Running, read};

use super::project::{Project, blocks};

const ADDRESS: &str = "127.0.0.1:3000";

#[test]
#[ignore = "builds a project of its own; `just release-check` runs it"]
fn the_server_of_the_actix_page_builds_logs_in_replays_and_stops() {
    let page = read("docs/actix.md");
    let [dependencies, request] = Vec::from_iter(blocks(&page, "sh")).try_into().unwrap();
    let project = Project::new("comments");
    project.run(dependencies);
    let code = blocks(&page, "rust").next().unwrap().replace(ADDRESS, "127.0.0.1:0");
    let mut server = Running::start_quietly(&mut project.build(&code));
    // actix-web logs the address that it has bound.
    let address = |line: String| Some(line.split_once("listening on: ")?.1.trim().to_owned());
    let address = iter::from_fn(|| server.next_line()).find_map(address).unwrap();

    let send = |command: &str| project.run(&command.replace(ADDRESS, &address));
    for is_retry in [false, true] {
        let response = send(request);
        assert!(response.contains("200 OK") && response.contains("user 7 has added 5 bytes"), "{response}");
        assert_eq!(response.contains("idempotent-replayed: true"), is_retry);
        let login = send(&request.replace("/api/comments -H 'User: 7'", "/login"));
        assert!(login.contains("welcome") && !login.contains("idempotent-replayed"), "{login}");
    }
    assert!(!send(&request.replace("User: 7", "User: 8")).contains("idempotent-replayed"));
    assert!(send(&request.replace("-H 'User: 7'", "")).contains("401 Unauthorized"));
    assert!(Command::new("kill").arg(server.process.id().to_string()).status().unwrap().success());
    assert_eq!(server.exit_code(), Some(0));
}

// Performs a rolling restart through pgctl's gRPC API and prints its progress.
//
//   npm install
//   node restart.mjs HOST:PORT CREDENTIAL_FILE
//
// Create the file with `pgctl access grant NAME --role operator`.
import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";

const [agent, credentialFile] = process.argv.slice(2);
if (!credentialFile) {
  console.error("usage: node restart.mjs HOST:PORT CREDENTIAL_FILE");
  process.exit(2);
}

const includeDirs = [fileURLToPath(new URL("../proto", import.meta.url))];
const definitions = loadSync(["control.proto", "procedure.proto"], { includeDirs, enums: String, defaults: true });
const { pgctl } = grpc.loadPackageDefinition(definitions);

// The file contains the client certificate, its key and the cluster's CA. All agents have the same TLS name.
const pem = readFileSync(credentialFile);
const connect = (Service) =>
  new Service(agent, grpc.credentials.createSsl(pem, pem, pem), {
    "grpc.ssl_target_name_override": "agent.pgctl.internal",
  });
const control = connect(pgctl.control.v1.Control);
const procedures = connect(pgctl.procedure.v1.Procedures);
const call = (client, method, request) => promisify(client[method]).call(client, request);

try {
  const { nodes, inPlace } = await call(procedures, "planRestart", {});
  // Sending the same request ID again, to any agent, does not start a second restart.
  const request = randomUUID();
  await call(control, "restartServers", { request, nodes, inPlace });
  let state;
  for await (const procedure of procedures.watch({ request })) {
    state = procedure.state;
    console.log(`${state}: ${procedure.step} (${procedure.detail})`);
  }
  process.exitCode = state === "STATE_SUCCEEDED" ? 0 : 1;
} catch (error) {
  console.error(`${error.metadata?.get("pgctl-id")[0] ?? "error"}: ${error.details ?? error.message}`);
  process.exitCode = 1;
}

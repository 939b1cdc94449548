import { readFileSync } from "node:fs";
import { join } from "node:path";
import { Client, credentials } from "@grpc/grpc-js";
import { loadSync, type ServiceDefinition } from "@grpc/proto-loader";
import type { Responses } from "./types.js";

const DEADLINE_MS = 10_000;

const api = loadSync(["replication/v1/voting.proto", "replication/v1/audit.proto"], {
  includeDirs: [join(import.meta.dirname, "proto")],
  longs: Number,
  enums: String,
  defaults: true,
});

/** A connection to one node, with the operator's TLS certificate from a directory. */
export class Connection {
  private client: Client;

  constructor(
    private directory: string,
    private node: string,
    private address: string,
  ) {
    this.client = this.connect();
  }

  /** Connect again with the current files, because the certificate may have been renewed. */
  reconnect(): void {
    const client = this.connect();
    this.client.close();
    this.client = client;
  }

  call<Name extends keyof Responses>(name: Name, request: object): Promise<Responses[Name]> {
    const [service, method] = name.split("/");
    const methods = api[`replication.v1.${service}`] as ServiceDefinition;
    const { path, requestSerialize, responseDeserialize } = methods[method];
    const options = { deadline: Date.now() + DEADLINE_MS };
    return new Promise((resolve, reject) => {
      this.client.makeUnaryRequest(path, requestSerialize, responseDeserialize, request, options, (error, response) =>
        error ? reject(error) : resolve(response as Responses[Name]),
      );
    });
  }

  private connect(): Client {
    const read = (file: string) => readFileSync(join(this.directory, file));
    const tls = credentials.createSsl(read("ca/ca.crt"), read("clients/operator.key"), read("clients/operator.crt"));
    return new Client(this.address, tls, {
      "grpc.ssl_target_name_override": `${this.node}.voter.acp`,
      "grpc.enable_http_proxy": 0,
    });
  }
}

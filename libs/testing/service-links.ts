export interface ServicePort {
  readonly port: number;
  readonly name?: string;
  readonly protocol?: 'tcp' | 'udp' | 'sctp';
}

/** The variables that Kubernetes gives every pod for a Service. */
export function serviceLinks(service: string, ip: string, ...ports: ServicePort[]): Record<string, string> {
  const upper = (name: string): string => name.toUpperCase().replaceAll('-', '_');
  const prefix = upper(service);
  const env = { [`${prefix}_SERVICE_HOST`]: ip };
  for (const { port, name, protocol = 'tcp' } of ports) {
    const url = `${protocol}://${ip.includes(':') ? `[${ip}]` : ip}:${port}`;
    const ofPort = `${prefix}_PORT_${port}_${upper(protocol)}`;
    env[`${prefix}_SERVICE_PORT`] ??= String(port);
    env[`${prefix}_PORT`] ??= url;
    if (name !== undefined) env[`${prefix}_SERVICE_PORT_${upper(name)}`] = String(port);
    env[ofPort] = url;
    env[`${ofPort}_PROTO`] = protocol;
    env[`${ofPort}_PORT`] = String(port);
    env[`${ofPort}_ADDR`] = ip;
  }
  return env;
}

// Stores numbers in a file. At each scrape, prom-client adds the growth of the CPU time to a counter, and throws if that is negative.

import { appendFileSync, readFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { collectDefaultMetrics, register } from 'prom-client';

const NUMBERS = '/srv/metrics/numbers';

collectDefaultMetrics();
// A second is more CPU time than the server uses between a migration and the next scrape.
while (process.cpuUsage().user < 1e6);
await register.metrics();
appendFileSync(NUMBERS, '');

createServer({ keepAliveTimeout: 0 }, async ({ url }, response) => {
    const [path, number] = url.split('?');
    if (number) appendFileSync(NUMBERS, `${number} `);
    response.end(path === '/metrics' ? await register.metrics() : (number ?? readFileSync(NUMBERS)));
}).listen(80);

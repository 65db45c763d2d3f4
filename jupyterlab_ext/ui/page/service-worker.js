// Caches the static files, so that the installed app can open and report an error while the server is down.
// Mesh data is never cached.
const CACHE_NAME = 'mesh';
const CACHED_TYPES = ['document', 'font', 'image', 'manifest', 'script', 'style'];

self.addEventListener('install', event => event.waitUntil(precache().then(() => self.skipWaiting())));
self.addEventListener('activate', event => event.waitUntil(self.clients.claim()));
self.addEventListener('fetch', event => {
  const { request } = event;
  // Dask plots do not work offline.
  if (request.method === 'GET' && CACHED_TYPES.includes(request.destination) && !request.url.includes('/plots/')) {
    event.respondWith(fetch(request).then(response => store(request, response), () => caches.match(request)));
  }
});

/** Cache the files that the page loaded before this worker was installed. */
async function precache() {
  const page = await (await fetch('./')).text();
  const names = [...page.matchAll(/(?:href|src)="([^"]+)"/g)].map(([, name]) => name);
  await (await caches.open(CACHE_NAME)).addAll(['./', ...names]);
}

async function store(request, response) {
  if (response.ok) {
    const cache = await caches.open(CACHE_NAME);
    if (request.destination === 'document') {
      await evictStale(cache, await response.clone().text());
    }
    await cache.put(request, response.clone());
  }
  return response;
}

/** Delete the files of earlier versions, which the page no longer references. */
async function evictStale(cache, page) {
  const stale = (await cache.keys()).filter(({ url }) => !page.includes(url.split('/').pop()));
  await Promise.all(stale.map(request => cache.delete(request)));
}

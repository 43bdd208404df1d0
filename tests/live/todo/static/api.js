export const getToken = () => location.hash.slice(1);

export async function load() {
  const response = await fetch("/items", { headers: { Authorization: `Bearer ${getToken()}` } });
  if (!response.ok) throw new Error(`HTTP ${response.status}`);
  return response.json();
}

/* The part of bcryptprimitives.dll that Rust's standard library imports. Wine 8 lacks this
 * library, and no Rust program starts without it. */
#include <windows.h>
#include <bcrypt.h>

__declspec(dllexport) BOOL WINAPI ProcessPrng(BYTE *bytes, SIZE_T count)
{
    return count <= MAXDWORD && BCRYPT_SUCCESS(BCryptGenRandom(NULL, bytes, (ULONG)count, BCRYPT_USE_SYSTEM_PREFERRED_RNG));
}
